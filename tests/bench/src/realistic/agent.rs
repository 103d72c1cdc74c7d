//! Lets a real agent load and configure its XDP program. So the benchmark does not depend on the
//! maps of a build, and can compare any two builds.

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use aya::programs::{Xdp, loaded_programs};
use aya_obj::programs::XdpAttachType;
use lb_lab::balancer::Hook;
use lb_lab::lab::{Lab, NIC, Namespace};
use serde_json::Value;

use super::program::{Mode, Program, server, source};
use crate::peers::{MAGLEV, PORT, Way, add_addresses, start_lb};

/// The configuration of an agent.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    pub mode: Mode,
    /// Number of servers.
    pub servers: u8,
    /// Number of source addresses.
    pub sources: u8,
    /// Size of the connection table.
    pub connections: u32,
}

/// Returns the program of an agent that has ended, so that its sweeps do not disturb the
/// measurement. `binary` selects another build.
pub fn load(binary: Option<&Path>, settings: Settings) -> Result<Program> {
    let Settings {
        mode,
        servers,
        sources,
        connections,
    } = settings;
    let way = Way::Lb(Hook::Generic);
    let lab = Lab::new(&way.spec())?;
    let sources: Vec<_> = (0..sources).map(source).collect();
    let servers: Vec<_> = (0..servers).map(server).collect();
    add_addresses(lab.balancer(), &sources)?;
    add_addresses(lab.node(1), &servers)?;
    // The checks only connect, so the backlog of a listener without a thread is enough.
    let listener = lab
        .node(1)
        .enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))?;
    rustix::net::listen(&listener, 4096)?;
    let sources: Vec<String> = sources.iter().map(Ipv4Addr::to_string).collect();
    let top = format!(
        r#"interface = "{NIC}"
hook = "xdp-generic"
cgroup = "none"
firewall = "bypass"
limits = {{ connections = {connections} }}
snat = {{ addresses = {sources:?} }}"#
    );
    let service = match mode {
        Mode::Nat => "",
        Mode::Ipip => r#"mode = "ipip""#,
        Mode::Dsr => r#"mode = "dsr""#,
    };
    let service = format!("{MAGLEV}\n{service}");
    start_lb(&lab, binary, &top, way.client_target(), &servers, &service)?.kill()?;
    let nic = describe_nic(lab.balancer())?;
    let id = nic["xdp"]["prog"]["id"].as_u64();
    let info = loaded_programs()
        .flatten()
        .find(|info| Some(info.id().into()) == id);
    let info = info.context("lb has attached no XDP program")?;
    let xdp = Xdp::from_program_info(info, "lb".into(), XdpAttachType::Interface)?;
    let index = nic["ifindex"].as_u64().context("the NIC has no index")?;
    let macs = [mac(&nic)?, mac(&describe_nic(lab.node(1))?)?];
    Ok(Program::in_lab(xdp, lab, index.try_into()?, macs, mode))
}

fn describe_nic(host: &Namespace) -> Result<Value> {
    let mut ip = Command::new("ip");
    ip.args(["-json", "-n", host.name(), "link", "show", NIC]);
    let mut links: Value = serde_json::from_slice(&ip.output()?.stdout)?;
    Ok(links[0].take())
}

fn mac(nic: &Value) -> Result<[u8; 6]> {
    let text = nic["address"].as_str().context("the NIC has no address")?;
    let [_, _, mac @ ..] = u64::from_str_radix(&text.replace(':', ""), 16)?.to_be_bytes();
    Ok(mac)
}
