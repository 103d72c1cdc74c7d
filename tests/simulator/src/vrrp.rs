//! keepalived with the file of `lb init`: the VIP moves by `lb ready`, without preemption.

use crate::balancer::BalancerHost;
use crate::{Time, milliseconds};

/// Failures of `lb ready` in a row that release the VIP.
const FALL: u32 = 3;

/// The VRRP router of one balancer. A lower index has a higher priority.
#[derive(Clone, Copy)]
pub struct Router {
    failures: u32,
    /// Since when it has been able to take the VIP without hearing an advertisement.
    silent_since: Time,
    /// An operator has stopped keepalived until then.
    pub stopped_until: Time,
}

impl Router {
    pub const NEW: Self = Self {
        failures: FALL,
        silent_since: Time::ZERO,
        stopped_until: Time::ZERO,
    };
}

/// Moves the VIP. Returns a balancer that has just taken it.
pub fn advance(routers: &mut [Router], hosts: &mut [BalancerHost], now: Time) -> Option<usize> {
    if let [host] = hosts {
        host.view.has_vip = true;
        return None;
    }
    let mut new_holder = None;
    for (index, router) in routers.iter_mut().enumerate() {
        if now < hosts[index].booted.max(router.stopped_until) {
            router.failures = FALL;
        } else if now.subsec_millis() == 0 {
            router.failures = if hosts[index].is_ready() {
                0
            } else {
                router.failures + 1
            };
        }
        let is_heard = |&other: &usize| {
            other != index
                && hosts[other].view.has_vip
                && !hosts[other].blocked_peers.contains(&index)
        };
        let master = (0..hosts.len()).find(is_heard);
        let has_vip = &mut hosts[index].view.has_vip;
        if router.failures >= FALL || master.is_some_and(|master| master < index || !*has_vip) {
            (*has_vip, router.silent_since) = (false, now);
        } else if !*has_vip && now >= router.silent_since + milliseconds(1600 + 100 * index as u64)
        {
            (*has_vip, new_holder) = (true, Some(index));
        }
    }
    new_holder
}
