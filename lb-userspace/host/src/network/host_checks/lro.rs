//! Finds NICs with large receive offload (LRO).
//!
//! Such a NIC merges segments, and the kernel cannot split them again, so forwarded packets are
//! lost. The kernel switches LRO off for its own forwarding and for XDP, but not for TC programs. lb
//! does not change the setting, because many drivers then take the link down for seconds.

use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixDatagram;

use lb_api::{Concern, Urgency};

use crate::network::nics::{Nic, Nics};

/// ETHTOOL_GFLAGS.
const GET_FLAGS: u32 = 0x25;
/// ETH_FLAG_LRO.
const LRO: u32 = 1 << 15;

/// Returns a message for each NIC with LRO among `interfaces` and the NICs below them.
pub(super) fn check(nics: &Nics, interfaces: &[String]) -> Vec<Concern> {
    concerns(nics, interfaces, |name| {
        offload_flags(name).is_ok_and(|flags| flags & LRO != 0)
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

fn offload_flags(name: &str) -> io::Result<u32> {
    // `struct ethtool_value`: the command, and the result.
    let mut value = [GET_FLAGS, 0];
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_data: value.as_mut_ptr().cast(),
        },
    };
    let name_field = &mut request.ifr_name[..libc::IFNAMSIZ - 1];
    for (field, byte) in name_field.iter_mut().zip(name.bytes()) {
        *field = byte as libc::c_char;
    }
    let socket = UnixDatagram::unbound()?;
    // SAFETY: the name ends with a NUL. The kernel writes only to `value`, which outlives the call.
    match unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) } {
        0 => Ok(value[1]),
        _ => Err(io::Error::last_os_error()),
    }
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

    #[test]
    fn the_flags_are_read_from_the_kernel() {
        assert_eq!(offload_flags("lo").unwrap() & LRO, 0);
        let error = offload_flags("no-such-nic").unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENODEV));
    }
}
