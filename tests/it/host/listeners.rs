//! The agent's open sockets must match the table in the security documentation.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};

use lb_tests::balancer::Balancer;
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::{WAIT_TIMEOUT, patient_configuration};

const PAGE: &str = include_str!("../../../docs/reference/networks.md");

/// Returns the sockets through which a process can be reached, in the documentation's notation. Of
/// TCP and Unix sockets, these are only the listening ones.
fn open_sockets(pid: u32) -> BTreeSet<String> {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    let links = entries.filter_map(|entry| fs::read_link(entry.path()).ok());
    let inodes: BTreeSet<String> = links
        .filter_map(|link| {
            let link = link.to_str()?.to_owned();
            Some(link.strip_prefix("socket:[")?.strip_suffix(']')?.to_owned())
        })
        .collect();
    let mut found = BTreeSet::new();
    // The tables in /proc/PID/net, each with the column of the inode number.
    let tables = BTreeMap::from([
        ("tcp", 9),
        ("tcp6", 9),
        ("udp", 9),
        ("udp6", 9),
        ("raw", 9),
        ("raw6", 9),
        ("unix", 6),
        ("packet", 8),
        ("netlink", 9),
    ]);
    for (kind, column) in tables {
        let table = fs::read_to_string(format!("/proc/{pid}/net/{kind}")).unwrap_or_default();
        for line in table.lines().skip(1) {
            let words: Vec<&str> = line.split_whitespace().collect();
            if !words
                .get(column)
                .is_some_and(|inode| inodes.contains(*inode))
            {
                continue;
            }
            // Skip sockets that do not listen: 0A is the TCP state LISTEN, and 00010000 is the flag
            // of a listening Unix socket.
            match kind {
                "tcp" | "tcp6" if words[3] != "0A" => {}
                "tcp" => drop(found.insert(format!("tcp {}", tcp_address(words[1])))),
                "unix" if words[3] != "00010000" => {}
                "unix" => {
                    // The socket is bound under a temporary name and then renamed.
                    let name = words[7].rsplit('/').next().unwrap();
                    let (stem, _) = name.split_once('.').unwrap();
                    found.insert(format!("unix /run/lb/{stem}.sock"));
                }
                "packet" | "netlink" => drop(found.insert(kind.to_owned())),
                "raw" | "raw6" => drop(found.insert("raw".to_owned())),
                _ => drop(found.insert(format!("{kind} {}", words[1]))),
            }
        }
    }
    found
}

fn tcp_address(text: &str) -> SocketAddrV4 {
    let (address, port) = text.split_once(':').unwrap();
    let address = u32::from_str_radix(address, 16).unwrap().to_ne_bytes();
    let port = u16::from_str_radix(port, 16).unwrap();
    SocketAddrV4::new(Ipv4Addr::from(address), port)
}

#[test]
fn the_open_sockets_are_documented() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let _node = FakeNode::start(lab.node(1), 1, address::node(1), ReportedRole::leader(1)).unwrap();
    let mut configuration = patient_configuration(&lab, Family::V4);
    configuration.obeys_firewall = false;
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    let mut sections = PAGE.split("\n## ");
    let section = sections.find(|section| section.starts_with("Open sockets"));
    let rows = section
        .unwrap()
        .lines()
        .filter_map(|line| line.strip_prefix("| `"));
    let documented = rows.filter_map(|row| {
        let (socket, rest) = row.split_once('`')?;
        // If text follows the socket's name, the socket is only open under a condition, which this
        // configuration does not meet.
        rest.starts_with(" |").then(|| socket.to_owned())
    });
    let documented: BTreeSet<String> = documented.collect();
    let pid = balancer.pid().unwrap();
    let is_documented = wait_until(WAIT_TIMEOUT, || open_sockets(pid) == documented);
    assert!(
        is_documented,
        "open: {:?}; described: {documented:?}",
        open_sockets(pid)
    );
}
