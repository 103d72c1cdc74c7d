//! Programs that do the least that a load balancer with one NIC must do. One relays packets between
//! the client and the server, and only changes their MAC addresses: its cost is that of the
//! additional link and of the hook itself. The other also translates the IP addresses.

use std::ffi::CString;
use std::net::{Ipv4Addr, TcpListener};

use anyhow::{Context as _, Result, bail};
use aya::Ebpf;
use aya::maps::Array;
use aya::programs::{Program, SocketFilter, TcAttachType, XdpMode};

use crate::packets::frame::{fold, sum};
use crate::peers::PORT;
use lb_lab::balancer::Hook;
use lb_lab::lab::{Lab, NIC, address, ip};

/// The MAC addresses of client, balancer and server.
const CLIENT: [u8; 6] = [2, 0, 0, 0, 0, 1];
const BALANCER: [u8; 6] = [2, 0, 0, 0, 0, 2];
const SERVER: [u8; 6] = [2, 0, 0, 0, 0, 3];

/// An attached program. Dropping it detaches the program.
#[derive(Debug)]
pub struct Relay {
    ebpf: Ebpf,
    _listener: Option<TcpListener>,
}

impl Relay {
    /// Makes the client and the node of the lab send their packets for each other to the balancer,
    /// and attaches the program there.
    pub fn start(lab: &Lab, hook: Hook) -> Result<Self> {
        let (client, node) = (lab.client().name(), lab.node(1).name());
        set_macs(lab)?;
        let via_balancer = |address| {
            let balancer = format_mac(BALANCER);
            format!("neigh replace {address} lladdr {balancer} dev {NIC} nud permanent")
        };
        ip::batch(client, &[via_balancer(address::node(1))])?;
        ip::batch(node, &[via_balancer(address::client(1))])?;

        let mut ebpf = load()?;
        let mut ends: Array<_, [u16; 4]> =
            ebpf.map_mut("ENDS").context("no map ENDS")?.try_into()?;
        ends.set(0, &mac_words(CLIENT), 0)?;
        ends.set(1, &mac_words(SERVER), 0)?;
        let name = match hook {
            Hook::Native | Hook::Generic => "bench_relay",
            Hook::Tc => "bench_relay_tc",
        };
        let program = ebpf.program_mut(name).context("no relay program")?;
        lab.balancer().enter(|| attach(program, hook))?;
        let _listener = None;
        Ok(Self { ebpf, _listener })
    }

    /// Attaches the program that translates between the VIP and the node, at TC. The balancer's
    /// host must answer ARP requests for the VIP.
    pub fn start_rewriting(lab: &Lab) -> Result<Self> {
        Self::attach_rewriting(lab, "bench_rewrite_tc")
    }

    /// Like [`Self::start_rewriting`], but each SYN also passes the host's firewall, up to a listener
    /// that ignores it.
    pub fn start_rewriting_behind_firewall(lab: &Lab) -> Result<Self> {
        let mut relay = Self::attach_rewriting(lab, "bench_rewrite_behind_firewall_tc")?;
        let listener = lab
            .balancer()
            .enter(|| TcpListener::bind((address::VIP, PORT)))?;
        let filter = relay.ebpf.program_mut("bench_drop_all");
        let filter: &mut SocketFilter = filter.context("no filter")?.try_into()?;
        filter.load()?;
        filter.attach(&listener)?;
        relay._listener = Some(listener);
        Ok(relay)
    }

    fn attach_rewriting(lab: &Lab, name: &str) -> Result<Self> {
        set_macs(lab)?;
        let (client, node) = (address::client(1), address::node(1));
        let (vip, source) = (address::VIP, address::BALANCER);
        let directions = [
            rewrite([client, vip], [source, node], SERVER),
            rewrite([node, source], [vip, client], CLIENT),
        ];
        let mut ebpf = load()?;
        let map = ebpf.map_mut("REWRITES").context("no map REWRITES")?;
        Array::<_, [[u8; 26]; 2]>::try_from(map)?.set(0, &directions, 0)?;
        let program = ebpf.program_mut(name).context("no program that rewrites")?;
        lab.balancer().enter(|| attach(program, Hook::Tc))?;
        let _listener = None;
        Ok(Self { ebpf, _listener })
    }
}

fn load() -> Result<Ebpf> {
    Ebpf::load(lb_object::BENCH).context("cannot load the benchmarks' BPF programs")
}

fn set_macs(lab: &Lab) -> Result<()> {
    let hosts = [lab.client(), lab.balancer(), lab.node(1)];
    for (host, mac) in hosts.into_iter().zip([CLIENT, BALANCER, SERVER]) {
        let line = format!("link set {NIC} address {}", format_mac(mac));
        ip::batch(host.name(), &[line])?;
    }
    Ok(())
}

/// Returns the program's `Rewrite` that replaces the source and destination `old` with `new`.
fn rewrite(old: [Ipv4Addr; 2], new: [Ipv4Addr; 2], next_hop: [u8; 6]) -> [u8; 26] {
    let [old, new] = [old, new].map(|pair| pair.map(|address| address.octets()).concat());
    let difference = fold(sum(&new) + u32::from(!fold(sum(&old)))).to_be_bytes();
    let fields: [&[u8]; 5] = [&old[..4], &new, &next_hop, &BALANCER, &difference];
    fields.concat().try_into().expect("the lengths are fixed")
}

fn attach(program: &mut Program, hook: Hook) -> Result<()> {
    match (program, hook) {
        (Program::Xdp(program), Hook::Native | Hook::Generic) => {
            program.load()?;
            let mode = match hook {
                Hook::Native => XdpMode::Driver,
                Hook::Generic | Hook::Tc => XdpMode::Skb,
            };
            program.attach(&CString::new(NIC)?, mode)?;
        }
        (Program::SchedClassifier(program), Hook::Tc) => {
            program.load()?;
            program.attach(&CString::new(NIC)?, TcAttachType::Ingress)?;
        }
        (_, hook) => bail!("no relay for {}", hook.name()),
    }
    Ok(())
}

fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Converts a MAC address to words in network byte order.
fn mac_words([a, b, c, d, e, f]: [u8; 6]) -> [u16; 4] {
    let word = |first, second| u16::from_ne_bytes([first, second]);
    [word(a, b), word(c, d), word(e, f), 0]
}
