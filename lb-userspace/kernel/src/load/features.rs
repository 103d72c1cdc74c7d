//! Finds out which features work on this host, by trying them. The kernel's version says little,
//! because distributions add features to old kernels. Nothing is attached or pinned.

use aya::Ebpf;
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_config::Hook;
use lb_host::process::log::with_causes;
use serde::Serialize;

use super::attach::AttachPoint;
use super::loader::new_loader;
use super::on_demand::ADMISSION;
use super::{OpenError, check_privileges, firewall, object};
use crate::bpf_syscall::run_on_frame;
use crate::sockets::{self, Cgroup};
use crate::tables::Family as _;

/// Whether a feature works.
#[derive(Clone, Debug, Serialize)]
pub struct Support {
    /// `None` if this process may not try it.
    pub works: Option<bool>,
    /// Why it does not work, or cannot be tried.
    pub reason: Option<String>,
}

impl Support {
    fn of(attempt: Result<(), String>) -> Self {
        Self {
            works: Some(attempt.is_ok()),
            reason: attempt.err(),
        }
    }
}

/// The features that depend on the kernel. The proxy needs none of them.
#[derive(Clone, Debug, Serialize)]
pub struct Features {
    /// The kernel release.
    pub kernel: String,
    /// Forwarding by the eBPF program.
    pub forwarding: Support,
    /// Connections that wait for a server, and retries.
    pub queue: Support,
    /// Clients on this host.
    pub local_clients: Support,
    /// `firewall = "obey"`.
    pub firewall: Support,
}

impl Features {
    /// Tries all features. This takes about a second, and as much memory as a small agent.
    pub fn probe() -> Self {
        let for_all = |support: Support| std::array::from_fn(|_| support.clone());
        let [forwarding, queue, local_clients, firewall] = match load_for_forwarding() {
            Ok(mut ebpf) => [
                Ok(()),
                try_queue(&ebpf),
                try_local_clients(&mut ebpf),
                try_firewall(&mut ebpf),
            ]
            .map(Support::of),
            // The agent may run as another user, or with more capabilities.
            Err(OpenError::MissingPrivilege) => for_all(Support {
                works: None,
                reason: Some("this process may not load eBPF programs; run it as root".to_owned()),
            }),
            Err(error) => {
                let reason = "it needs the programs for forwarding".to_owned();
                let mut all: [Support; 4] = for_all(Support::of(Err(reason)));
                all[0] = Support::of(Err(with_causes(&error)));
                all
            }
        };
        Self {
            kernel: object::kernel_release(),
            forwarding,
            queue,
            local_clients,
            firewall,
        }
    }
}

/// Creates the maps, and loads the programs for all hooks.
fn load_for_forwarding() -> Result<Ebpf, OpenError> {
    check_privileges()?;
    let mut loader = new_loader();
    for name in [Ipv4::FLOW_LINES, Ipv6::FLOW_LINES] {
        loader.map_max_entries(name, object::MIN_ENTRIES);
    }
    let mut ebpf = loader
        .load(lb_object::LB)
        .map_err(object::explain_load_error)?;
    let hooks = [Hook::XdpNative, Hook::Tc].map(AttachPoint::Ingress);
    let mut programs = vec![object::CLOCK, Ipv4::REAPER, Ipv6::REAPER];
    programs.extend(
        hooks
            .into_iter()
            .chain([AttachPoint::Egress])
            .map(AttachPoint::program),
    );
    object::load_programs(&mut ebpf, &programs)?;
    Ok(ebpf)
}

/// Runs the XDP program on an empty Ethernet frame, as the queue does with a stored SYN.
fn try_queue(ebpf: &Ebpf) -> Result<(), String> {
    let program = object::program_fd(ebpf, ADMISSION).map_err(|error| with_causes(&error))?;
    let (frame, mut output) = ([0; 64], [0; 64]);
    run_on_frame(&program, &frame, 0, &mut output).map(drop).map_err(|error| {
        format!(
            "the kernel cannot run an XDP program on a stored packet (BPF_PROG_RUN with a context: \
             {error}); services with mode = \"proxy\" have a queue without it"
        )
    })
}

fn try_firewall(ebpf: &mut Ebpf) -> Result<(), String> {
    let mut programs = vec![AttachPoint::FirewallEgress.program()];
    programs.extend(firewall::PROGRAMS);
    object::load_programs(ebpf, &programs).map_err(|error| with_causes(&error))
}

fn try_local_clients(ebpf: &mut Ebpf) -> Result<(), String> {
    object::load_programs(ebpf, &sockets::all_programs()).map_err(|error| match error {
        OpenError::VerifierRejected { reason, .. } => format!(
            "the kernel rejects the programs for cgroups, which need the helper bpf_set_retval \
             ({reason})"
        ),
        other => with_causes(&other),
    })?;
    Cgroup::check_support().map(drop).map_err(str::to_owned)
}
