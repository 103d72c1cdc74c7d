//! Finds NICs with large receive offload (LRO).
//!
//! Such a NIC merges segments, and the kernel cannot split them again, so forwarded packets are
//! lost. The kernel switches LRO off for its own forwarding and for XDP, but not for TC programs. lb
//! does not change the setting, because many drivers then take the link down for seconds.

use lb_api::{Concern, Urgency};

use crate::network::driver;
use crate::network::nics::{Nic, Nics};

/// Returns a message for each NIC with LRO among `interfaces` and the NICs below them.
pub(super) fn check(nics: &Nics, interfaces: &[String]) -> Vec<Concern> {
    concerns(nics, interfaces, |name| {
        driver::has_feature(name, driver::LRO)
    })
}

fn concerns(nics: &Nics, interfaces: &[String], has_lro: impl Fn(&str) -> bool) -> Vec<Concern> {
    let mut remaining: Vec<&Nic> = nics.named(interfaces).map(|(_, nic)| nic).collect();
    let mut concerns = Vec::new();
    while let Some(Nic { name, lower, .. }) = remaining.pop() {
        remaining.extend(lower.iter().filter_map(|index| nics.0.get(index)));
        let concern = Concern {
            urgency: Urgency::Soon,
            what: format!(
                "{name} merges packets (LRO), so large transfers through lb can be slow or hang."
            ),
            mend: format!("Run `ethtool -K {name} lro off`."),
        };
        if has_lro(name) && !concerns.contains(&concern) {
            concerns.push(concern);
        }
    }
    concerns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lro_is_reported_for_the_nics_below_an_interface_but_not_for_other_nics() {
        let nic = |name: &str, lower: &[u32]| Nic {
            name: name.to_owned(),
            lower: lower.to_vec(),
            ..Nic::default()
        };
        let nics = [nic("eth0", &[]), nic("eth1", &[]), nic("bond0", &[1])];
        let nics = Nics((1..).zip(nics).collect());
        let found = concerns(&nics, &["bond0".to_owned()], |name| name != "bond0");
        let fixes: Vec<&str> = found.iter().map(|concern| concern.mend.as_str()).collect();
        assert_eq!(fixes, ["Run `ethtool -K eth0 lro off`."]);
    }
}
