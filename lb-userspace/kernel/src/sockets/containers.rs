//! Finds out whether the connections of containers can be reset. They are in other network
//! namespaces, which `lb.service` may not enter.

use std::fs::File;

use lb_api::{Concern, Urgency};
use rustix::thread::{CapabilitySet, capabilities};

use super::diag::SockDiag;

/// Returns true if this process can find and enter other network namespaces.
#[must_use]
pub fn can_reset() -> bool {
    let required = CapabilitySet::SYS_ADMIN | CapabilitySet::SYS_PTRACE;
    if !capabilities(None).is_ok_and(|own| own.effective.contains(required)) {
        return false;
    }
    // Only an attempt shows whether seccomp allows it.
    let own_namespace = File::open("/proc/thread-self/ns/net");
    own_namespace.is_ok_and(|namespace| SockDiag::open_in(&namespace).is_ok())
}

/// Returns the warning for an agent that steers containers, and cannot reset their connections.
#[must_use]
pub fn concern() -> Concern {
    Concern {
        urgency: Urgency::Soon,
        what: "lb cannot reset the connections of containers in `cgroup`, so they would go on \
               writing to a former leader."
            .to_owned(),
        mend: "Remove `cgroup`, or install the drop-in /usr/share/lb/containers.conf as its first \
               lines say. Without systemd, give lb CAP_SYS_ADMIN and CAP_SYS_PTRACE."
            .to_owned(),
    }
}
