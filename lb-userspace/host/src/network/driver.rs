//! Asks the driver of a NIC for its name and its offloads, and changes them, as `ethtool` does.

use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixDatagram;

// The commands of `SIOCETHTOOL`.
const GET_DRIVER: u32 = 0x03;
const GET_STRINGS: u32 = 0x1b;
const GET_FLAGS: u32 = 0x25;
const SET_FLAGS: u32 = 0x26;
const GET_SET_LENGTH: u32 = 0x37;
const GET_FEATURES: u32 = 0x3a;

/// ETH_SS_FEATURES: the names of the features. Their numbers differ between kernels.
const FEATURE_NAMES: u32 = 4;

/// The length of a name, in words.
const NAME_WORDS: usize = 8;

/// The feature of large receive offload.
pub(super) const LRO: &str = "rx-lro";
/// The feature of a NIC that merges segments in a way that the kernel can undo.
pub(super) const HARDWARE_GRO: &str = "rx-gro-hw";

/// The driver of Hyper-V and Azure.
pub(super) const NETVSC: &str = "hv_netvsc";

/// Returns the name of the driver.
pub(super) fn name(nic: &str) -> io::Result<String> {
    // `struct ethtool_drvinfo` has 196 bytes.
    let answer = ask(nic, &[GET_DRIVER], 49)?;
    Ok(text(&answer[1..=NAME_WORDS]))
}

/// Returns true if the NIC has this feature, and it is on.
pub(super) fn has_feature(nic: &str, feature: &str) -> bool {
    read_feature(nic, feature).unwrap_or(false)
}

/// Switches large receive offload off.
pub(super) fn disable_lro(nic: &str) -> io::Result<()> {
    const ETH_FLAG_LRO: u32 = 1 << 15;
    let flags = ask(nic, &[GET_FLAGS], 2)?[1];
    ask(nic, &[SET_FLAGS, flags & !ETH_FLAG_LRO], 2).map(drop)
}

fn read_feature(nic: &str, feature: &str) -> io::Result<bool> {
    let sets = (1_u64 << FEATURE_NAMES).to_ne_bytes();
    let [low, high] = [0, 4].map(|at| u32::from_ne_bytes([0, 1, 2, 3].map(|byte| sets[at + byte])));
    let count = ask(nic, &[GET_SET_LENGTH, 0, low, high], 5)?[4];
    let names = [GET_STRINGS, FEATURE_NAMES, count];
    let names = ask(nic, &names, 3 + count as usize * NAME_WORDS)?;
    let mut names = names[3..].chunks(NAME_WORDS);
    let bit = names.position(|name| text(name) == feature);
    let (bit, blocks) = (bit.ok_or(io::ErrorKind::NotFound)?, count.div_ceil(32));
    // Each block has four words, and the third one has the active features.
    let features = ask(nic, &[GET_FEATURES, blocks], 2 + 4 * blocks as usize)?;
    Ok(features[2 + 4 * (bit / 32) + 2] >> (bit % 32) & 1 != 0)
}

fn text(words: &[u32]) -> String {
    let bytes = words.iter().flat_map(|word| word.to_ne_bytes());
    bytes
        .take_while(|&byte| byte != 0)
        .map(char::from)
        .collect()
}

/// Sends a command that begins with `head`. Its answer must fit into this many `words`.
fn ask(nic: &str, head: &[u32], words: usize) -> io::Result<Vec<u32>> {
    let mut data = head.to_vec();
    data.resize(words, 0);
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_data: data.as_mut_ptr().cast(),
        },
    };
    let name_field = &mut request.ifr_name[..libc::IFNAMSIZ - 1];
    for (field, byte) in name_field.iter_mut().zip(nic.bytes()) {
        *field = byte as libc::c_char;
    }
    let socket = UnixDatagram::unbound()?;
    // SAFETY: the name ends with a NUL. The kernel writes only the answer, for which `data` has room:
    // the number of features is a constant of the kernel.
    match unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) } {
        0 => Ok(data),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_features_are_read_from_the_kernel() {
        assert!(read_feature("lo", "loopback").unwrap());
        assert!(!read_feature("lo", LRO).unwrap());
        assert!(!read_feature("lo", HARDWARE_GRO).unwrap());
        let error = name("no-such-nic").unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENODEV));
    }
}
