//! Finds NICs with large receive offload (LRO).
//!
//! Such a NIC merges segments into packets that are lost if TC forwards them: hv_netvsc does not tell
//! the size of the segments, and vmxnet3 and ixgbe omit what their own segmentation needs. The kernel
//! switches LRO off for its own forwarding, but not for TC programs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use lb_config::{Config, Hook};
use lb_engine::{Event, LroNics};
use tokio::sync::mpsc;
use tracing::{info, warn};

use super::driver;
use super::nics::{Nic, NicUpdates, Nics};

/// Time between two checks.
const INTERVAL: Duration = Duration::from_secs(2);

/// Returns true if `hook = "auto"` switches the LRO of this driver off. Many drivers would take the link
/// down for seconds. vmxnet3 does not, whereas for XDP, it switches LRO off and also resets the NIC.
pub(super) fn is_disabled_by_auto(driver: &str) -> bool {
    driver == "vmxnet3"
}

/// Returns true if this driver is known to refuse XDP while LRO is on.
pub(super) fn prevents_xdp(driver: &str) -> bool {
    [driver::NETVSC, "gve", "ixgbe", "mlx5_core"].contains(&driver)
}

fn uses_kernel_path(config: &Config) -> bool {
    config
        .services
        .values()
        .any(|service| !service.mode.is_proxy())
}

fn may_disable(config: &Config, nic: &str) -> bool {
    config.hook == Hook::Auto
        && uses_kernel_path(config)
        && driver::name(nic).is_ok_and(|name| is_disabled_by_auto(&name))
}

/// Returns the NICs that would have LRO if an agent with `config` used TC.
pub(super) fn predict(config: &Config, nics: &Nics) -> LroNics {
    let mut found = read(nics, &config.interfaces);
    found.0.retain(|nic| !may_disable(config, nic));
    found
}

/// Switches LRO off where that is allowed, and sends the remaining NICs to `events` after each change.
/// They are first sent before this returns, so that the engine has them before the first route.
pub fn disable_or_watch(config: &Config, nics: NicUpdates, events: mpsc::Sender<Event>) {
    let interfaces = config.interfaces.clone();
    let read_now = move || {
        // A borrow would block the next change of the NICs, and with it all other readers.
        let nics = Arc::clone(&nics.borrow());
        read(&nics, &interfaces)
    };
    for interface in read_now().0.iter().filter(|nic| may_disable(config, nic)) {
        match driver::disable_lro(interface) {
            Ok(()) => info!(
                interface,
                "switched LRO off, because TC cannot forward its packets"
            ),
            Err(error) => warn!(interface, %error, "cannot switch LRO off"),
        }
    }
    // If a reload adds the first such service, the status has the warning.
    let is_problem = uses_kernel_path(config);
    let mut reported = LroNics::default();
    let mut report = move |nics: LroNics, events: &mpsc::Sender<Event>| {
        // If the channel is full, the next check sends them.
        if nics != reported
            && events
                .try_send(Event::LroChanged { nics: nics.clone() })
                .is_ok()
        {
            match nics.is_empty() {
                _ if !is_problem => {}
                true => info!("no longer a problem: LRO is off"),
                false => warn!(
                    "{nics}, which the kernel path cannot forward. {}",
                    nics.fix()
                ),
            }
            reported = nics;
        }
    };
    report(read_now(), &events);
    tokio::spawn(async move {
        while !events.is_closed() {
            tokio::time::sleep(INTERVAL).await;
            // The driver's features are read under the RTNL lock.
            if let Ok(nics) = tokio::task::spawn_blocking(read_now.clone()).await {
                report(nics, &events);
            }
        }
    });
}

fn read(nics: &Nics, interfaces: &[String]) -> LroNics {
    let has_lro = |name: &str| driver::has_feature(name, driver::LRO);
    let is_netvsc = |name: &str| driver::name(name).is_ok_and(|it| it == driver::NETVSC);
    LroNics(find(nics, interfaces, has_lro, is_netvsc))
}

/// Returns the NICs that merge packets, among `interfaces` and the NICs below them.
fn find(
    nics: &Nics,
    interfaces: &[String],
    has_lro: impl Fn(&str) -> bool,
    is_netvsc: impl Fn(&str) -> bool,
) -> BTreeSet<String> {
    let mut remaining: Vec<&Nic> = nics.named(interfaces).map(|(_, nic)| nic).collect();
    let mut found = BTreeSet::new();
    while let Some(Nic { name, lower, .. }) = remaining.pop() {
        // A bond or VLAN merges nothing, even if it has the feature. netvsc also receives packets by
        // itself, and passes its setting on to the virtual function below it.
        if (lower.is_empty() || is_netvsc(name)) && has_lro(name) {
            found.insert(name.clone());
        } else {
            remaining.extend(lower.iter().filter_map(|index| nics.0.get(index)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nics_that_merge_the_packets_of_an_interface_are_found() {
        let nic = |name: &str, lower: &[u32]| Nic {
            name: name.to_owned(),
            lower: lower.to_vec(),
            ..Nic::default()
        };
        let nics = [
            nic("eth0", &[]),
            nic("vf", &[]),
            nic("bond0", &[1]),
            nic("netvsc", &[2]),
        ];
        let nics = Nics((1..).zip(nics).collect());
        let found = |interface: &str, without_lro: &str| {
            let interfaces = [interface.to_owned()];
            Vec::from_iter(find(
                &nics,
                &interfaces,
                |it| it != without_lro,
                |it| it == "netvsc",
            ))
        };
        assert_eq!(found("bond0", "bond0"), ["eth0"]);
        assert!(found("bond0", "eth0").is_empty());
        assert_eq!(found("netvsc", "eth0"), ["netvsc"]);
        assert_eq!(found("netvsc", "netvsc"), ["vf"]);
    }
}
