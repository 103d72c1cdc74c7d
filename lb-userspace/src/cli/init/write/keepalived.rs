//! `lb init --keepalived`: writes one `keepalived.conf` for all balancers in `[peers]`.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use lb_config::{ActiveBalancers, Config, Peers, Service};
use lb_host::network::nics::Nics;

/// The priority of the first balancer. VRRP reserves 255 for the owner of an address.
const PRIORITY_MAX: usize = 250;

/// The VRRP instance that moves the addresses of a configuration.
#[derive(Debug)]
pub struct KeepalivedText {
    balancers: Vec<IpAddr>,
    /// The NIC for advertisements.
    interface: String,
    /// The VIPs and source addresses, each with its NIC.
    addresses: Vec<(IpAddr, String)>,
    /// Those that are in no network of this balancer, so that their NIC is a guess.
    unplaced: Vec<IpAddr>,
}

impl KeepalivedText {
    /// Returns the file for `config`. `nics` are those of this host, which need not be a balancer.
    pub fn of(config: &Config, nics: &Nics) -> Result<Self, String> {
        let peers = config.peers.as_ref().ok_or(
            "there is no [peers]; add it, or write a new file with `lb init HOST --peers servers \
             --vip ADDRESS`",
        )?;
        if peers.active == ActiveBalancers::Both {
            return Err(
                "keepalived gives the VIPs to one balancer; remove active = \"both\", or use BGP"
                    .to_owned(),
            );
        }
        let balancers = peers.balancers.clone();
        let vips = config.services.values().filter_map(Service::vip);
        let can_move = |address: &IpAddr| !address.is_loopback();
        let mut addresses: BTreeSet<IpAddr> = vips.filter(can_move).collect();
        if addresses.is_empty() {
            return Err(
                "no service has a VIP that keepalived can move; write a free address in `listen`"
                    .to_owned(),
            );
        }
        addresses.extend(config.snat.addresses.iter().copied().filter(can_move));
        if let Some(address) = balancers.iter().find(|own| addresses.contains(own)) {
            return Err(format!(
                "{address} belongs to a balancer and cannot move; write a free address in [snat]"
            ));
        }
        let has_family = |is_ipv4: bool| {
            balancers.iter().all(|own| own.is_ipv4() == is_ipv4)
                && addresses.iter().any(|vip| vip.is_ipv4() == is_ipv4)
        };
        if !has_family(true) && !has_family(false) {
            return Err(
                "VRRP needs one address family for all balancers and for at least one VIP; change \
                 the addresses in `balancers`"
                    .to_owned(),
            );
        }
        let own_nic = find_nic(nics, |network| balancers.contains(&network.addr()));
        let interface = match (own_nic, &config.interfaces[..]) {
            (Some(name), _) | (None, [name]) => name.clone(),
            (None, _) => {
                return Err(
                    "the interface for keepalived is unknown, because this host is not in \
                     `balancers`; run the command on a balancer, or name one `interface`"
                        .to_owned(),
                );
            }
        };
        let mut unplaced = Vec::new();
        let addresses = addresses.into_iter().map(|address| {
            // The active balancer has the address itself, which says nothing about its network.
            let is_in_network =
                |network: &IpNet| network.contains(&address) && network.addr() != address;
            let nic = own_nic.and_then(|_| find_nic(nics, is_in_network));
            if own_nic.is_some() && nic.is_none() {
                unplaced.push(address);
            }
            (address, nic.unwrap_or(&interface).clone())
        });
        Ok(Self {
            addresses: addresses.collect(),
            unplaced,
            balancers,
            interface,
        })
    }

    /// Returns what the operator has to do with the file.
    pub fn next_steps(&self) -> String {
        let (first, interface, port) = (self.balancers[0], &self.interface, Peers::PORT);
        let doubts = self.unplaced.iter().map(|address| {
            format!(
                "No interface is in the network of {address}. Unless {interface} is right for it, \
                 write its interface and the length of its prefix into the file.\n"
            )
        });
        let doubts: String = doubts.collect();
        format!(
            "Copy the file to each balancer, and start keepalived with `-i` and that balancer's \
             address.\nOn {first}, with Debian or Ubuntu:\n\n    \
             echo 'DAEMON_ARGS=\"-i {first}\"' >> /etc/default/keepalived\n    \
             systemctl restart keepalived\n\
             \nThe file expects the interface {interface} on each balancer.\n\
             {doubts}\
             Firewalls must allow VRRP (IP protocol 112) and TCP port {port} between the balancers."
        )
    }

    /// Writes the block `keyword` with the addresses of one family, unless there are none.
    fn write_addresses(
        &self,
        out: &mut fmt::Formatter<'_>,
        keyword: &str,
        is_ipv4: bool,
    ) -> fmt::Result {
        let addresses = self.addresses.iter();
        let lines: String = addresses
            .filter(|(address, _)| address.is_ipv4() == is_ipv4)
            .map(|(address, nic)| format!("        {} dev {nic}\n", IpNet::from(*address)))
            .collect();
        match lines.is_empty() {
            true => Ok(()),
            false => writeln!(out, "    {keyword} {{\n{lines}    }}"),
        }
    }
}

/// Returns the name of the first Ethernet NIC with an address that passes `test`.
fn find_nic(nics: &Nics, test: impl Fn(&IpNet) -> bool) -> Option<&String> {
    let mut ethernet = nics.0.values().filter(|nic| nic.is_ethernet);
    let nic = ethernet.find(|nic| nic.addresses.iter().any(&test))?;
    Some(&nic.name)
}

impl fmt::Display for KeepalivedText {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, interface) = (self.balancers[0], &self.interface);
        write!(
            out,
            r#"# The same file for all balancers, from `lb init --keepalived`.
# Start keepalived with the balancer's own address: `keepalived -i {first}`.
# Without -i, keepalived stops with "the virtual router id must be set".
# A line with @ADDRESS applies to that balancer, a line with @^ADDRESS to the others.

global_defs {{
    vrrp_version 3                  # allows an advert_int below one second
    enable_script_security
    script_user root                # for access to lb's admin socket
    vrrp_priority -20               # avoids a failover if the host is busy
}}

# Without a weight, three failures in a row release the VIP, also with nopreempt.
# keepalived finds `lb` in /usr/bin and /usr/local/bin.
vrrp_script ready {{
    script "lb ready"
    interval 1
    timeout 3
    fall 3
    rise 1
    init_fail
}}

vrrp_instance lb {{
    # A balancer that returns does not take the VIP from a working balancer.
    state BACKUP
    nopreempt
    interface {interface}

    # The VIP moves after three to four intervals without an advertisement.
    advert_int 0.5

    # The priorities are far apart, so that only one balancer takes over at a time.
"#
        )?;
        let step = PRIORITY_MAX / self.balancers.len();
        for (rank, own) in self.balancers.iter().enumerate() {
            let priority = PRIORITY_MAX - rank * step;
            writeln!(out, "    @{own} virtual_router_id 100")?;
            writeln!(out, "    @{own} priority {priority}")?;
            writeln!(out, "    @{own} unicast_src_ip {own}\n")?;
        }
        writeln!(out, "    # Unicast, because many networks drop multicast.")?;
        writeln!(out, "    unicast_peer {{")?;
        for peer in &self.balancers {
            writeln!(out, "        @^{peer} {peer}")?;
        }
        writeln!(out, "    }}\n")?;
        self.write_addresses(out, "virtual_ipaddress", first.is_ipv4())?;
        // An advertisement only has room for one family. The excluded addresses move all the same.
        self.write_addresses(out, "virtual_ipaddress_excluded", !first.is_ipv4())?;
        write!(
            out,
            r"
    # Announces the VIP at once, after a second, and then every five seconds. The repetition
    # corrects the neighbours after a lost announcement or a split brain.
    garp_master_delay 1
    garp_master_refresh 5

    track_script {{
        ready
    }}
}}
"
        )
    }
}

#[cfg(test)]
mod tests {
    use lb_host::network::nics::Nic;

    use super::*;

    const FILE: &str = r#"
        vips = "external"
        peers = { balancers = ["10.0.0.1", "10.0.0.2"], key_file = "/key" }
        pool.db.server = ["10.0.1.11:5432"]
        service.write = { listen = "10.0.0.100:5000", pool = "db", route = "any" }
    "#;

    /// Returns the file for `toml` on a host with one NIC for each list of addresses.
    fn text(toml: &str, addresses: &[&str]) -> Result<String, String> {
        let nics = (0..).zip(addresses).map(|(index, list)| {
            let nic = Nic {
                name: format!("ens{index}"),
                is_ethernet: true,
                addresses: list.split(' ').map(|net| net.parse().unwrap()).collect(),
                ..Nic::default()
            };
            (index, nic)
        });
        let config = Config::parse(toml).unwrap();
        KeepalivedText::of(&config, &Nics(nics.collect()))
            .map(|text| format!("{text}{}", text.next_steps()))
    }

    #[test]
    fn a_source_address_moves_with_the_vips_on_the_nic_of_its_network() {
        let toml = format!("{FILE}snat.addresses = [\"10.0.1.100\"]");
        let text = text(&toml, &["10.0.1.2/24", "10.0.0.2/24"]).unwrap();
        assert!(text.contains("    interface ens1\n"), "{text}");
        let addresses = "{\n        10.0.0.100/32 dev ens1\n        10.0.1.100/32 dev ens0\n    }";
        assert!(text.contains(addresses), "{text}");
        assert!(!text.contains("No interface"), "{text}");
    }

    #[test]
    fn a_guess_of_the_nic_is_reported() {
        let text = text(&FILE.replace("10.0.0.100", "192.0.2.100"), &["10.0.0.1/24"]).unwrap();
        assert!(
            text.contains("No interface is in the network of 192.0.2.100"),
            "{text}"
        );
    }

    #[test]
    fn another_host_takes_the_interface_from_the_configuration() {
        let toml = format!("interface = \"bond0\"{FILE}");
        let text = text(&toml, &["10.0.0.50/24"]).unwrap();
        assert!(text.contains("bond0") && !text.contains("ens0"), "{text}");
    }

    #[test]
    fn a_loopback_address_does_not_move() {
        let toml = format!("cgroup = \"/\"{}", FILE.replace("10.0.0.100", "127.0.0.2"));
        let error = text(&toml, &["10.0.0.1/24"]).unwrap_err();
        assert!(error.contains("no service has a VIP"), "{error}");
    }

    #[test]
    fn errors_name_the_cause() {
        let both = "key_file = \"/key\", active = \"both\" }
            snat.addresses = [\"10.0.2.1\", \"10.0.2.2\"]";
        let own_source = "snat.addresses = [\"10.0.0.2\"]\npool.db";
        for (old, new, expected) in [
            ("peers =", "# ", "there is no [peers]"),
            ("key_file = \"/key\" }", both, "remove active"),
            ("pool.db", own_source, "cannot move"),
            ("1\", \"10.0.0.2", "1\", \"fd00::2", "one address family"),
            ("\"10.0.0.1\"", "\"10.0.0.3\"", "on a balancer"),
        ] {
            let error = text(&FILE.replace(old, new), &["10.0.0.1/24"]).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
