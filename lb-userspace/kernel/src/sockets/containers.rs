//! Finds out whether the connections of containers can be reset. They are in other network
//! namespaces, which `lb.service` may not enter.

use std::fs::{self, File};

use lb_api::{Concern, Urgency};
use lb_common::policy::connect::ResetScope;
use rustix::thread::{CapabilitySet, capabilities};

use super::diag::{SockDiag, can_find_all_namespaces};
use super::proxy_hook::namespace_cookie;

/// Returns the network namespaces in which this process can reset the sockets of other processes.
pub(super) fn reset_scope() -> ResetScope {
    if !SockDiag::open().is_ok_and(|diag| diag.can_destroy()) {
        ResetScope::NONE
    } else if can_reset() {
        ResetScope::ALL
    } else {
        namespace_cookie().map_or(ResetScope::NONE, ResetScope::only)
    }
}

/// Returns true if this process can find and enter other network namespaces.
#[must_use]
pub fn can_reset() -> bool {
    let required = CapabilitySet::SYS_ADMIN | CapabilitySet::SYS_PTRACE;
    if !capabilities(None).is_ok_and(|own| own.effective.contains(required))
        || sees_only_own_container()
    {
        return false;
    }
    // Only an attempt shows whether seccomp allows it.
    let own_namespace = File::open("/proc/thread-self/ns/net");
    own_namespace.is_ok_and(|namespace| SockDiag::open_in(&namespace).is_ok())
}

/// Returns true in a container with a PID namespace of its own. If the host is itself a container, as
/// in kind, its process 1 is in another cgroup than the agent.
fn sees_only_own_container() -> bool {
    let cgroups = |process| fs::read(format!("/proc/{process}/cgroup")).ok();
    !can_find_all_namespaces() && cgroups("1") == cgroups("self")
}

/// Returns the note for an agent that sends containers to the proxy although the file asks for direct
/// connections.
#[must_use]
pub fn proxy_note() -> Concern {
    Concern {
        urgency: Urgency::Note,
        what: "Containers in `cgroup` use the proxy, because lb could not reset their direct \
               connections."
            .to_owned(),
        mend: "The host's firewall must admit them. For direct connections, install the drop-in \
               /usr/share/lb/containers.conf as its first lines say. Without systemd, give lb \
               CAP_SYS_ADMIN, CAP_SYS_PTRACE and the host's PID namespace."
            .to_owned(),
        manual: "reference/local-clients.md#containers".to_owned(),
    }
}

/// Returns the warning about direct connections that an earlier agent has allowed.
#[must_use]
pub fn direct_concern() -> Concern {
    Concern {
        urgency: Urgency::Soon,
        what: "Containers have direct connections from before the start of this agent. lb cannot \
               reset them, so they would go on writing to a former leader."
            .to_owned(),
        mend: "Restart these containers.".to_owned(),
        manual: "reference/local-clients.md#containers".to_owned(),
    }
}
