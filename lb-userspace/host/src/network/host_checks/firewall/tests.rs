//! Rules from their listing to the findings. The lab has the cases that need a real `nft`.

use std::fmt::Write as _;

use lb_engine::host_rules::{AttachedNic, Destination, HostRules, OwnerRules, Side};

use super::*;

const SNAT: &str = "-j SNAT --to-source 10.0.0.9";
const MARK: &str = "-j MARK --set-xmark 0x2/0xffffffff";

#[derive(Default)]
struct FakeHost {
    nftables: Vec<&'static str>,
    has_legacy_tables: bool,
    /// `None` if the command hangs.
    outputs: BTreeMap<&'static str, Option<String>>,
}

impl FakeHost {
    fn with_table(name: &'static str) -> Self {
        Self {
            nftables: vec![name],
            ..Self::default()
        }
    }

    fn prints(mut self, command: &'static str, output: &str) -> Self {
        self.outputs.insert(command, Some(output.to_owned()));
        self
    }

    fn with_iptables_nft(self, listing: &str) -> Self {
        self.prints("iptables-save", listing).prints(
            "iptables-save --version",
            "iptables-save v1.8.7 (nf_tables)",
        )
    }

    fn read(&self) -> Ruleset {
        Ruleset::default().read_from(self)
    }
}

impl Host for FakeHost {
    fn nftables(&self) -> io::Result<BTreeSet<String>> {
        Ok(self.nftables.iter().map(|&name| name.to_owned()).collect())
    }

    fn has_legacy_tables(&self, family: &str) -> bool {
        self.has_legacy_tables && family == "ip"
    }

    fn run(&self, command: &str) -> Result<String, Failure> {
        let output = self.outputs.get(command).ok_or(Failure::Missing)?;
        output.clone().ok_or(Failure::Silent)
    }
}

/// Returns the failures, and the findings for a service at 10.0.0.5:5000 with the server 10.0.0.11:5432,
/// both on eth0. A `?` stands for a rule that is not understood.
fn summarize(ruleset: &Ruleset) -> String {
    let nic = |name: &str, network: &str| AttachedNic {
        name: name.to_owned(),
        addresses: [network.parse().unwrap()].into(),
    };
    let rules = HostRules {
        firewall: Arc::clone(&ruleset.tables),
        nics: [
            (2, nic("eth0", "10.0.0.0/24")),
            (3, nic("eth1", "192.0.2.0/24")),
        ]
        .into(),
        ..HostRules::default()
    };
    let clients = Side::Clients("10.0.0.5:5000".parse().unwrap());
    let server = Side::Server {
        server: "10.0.0.11:5432".parse().unwrap(),
        source: [10, 0, 0, 5].into(),
        nic: 2,
    };
    let mut parts = ruleset.failures.clone();
    for (name, side) in [("clients", clients), ("server", server)] {
        for finding in rules.find(side) {
            let doubt = if finding.applies { "" } else { "?" };
            let networks = finding.clients.map(|networks| format!(" {networks:?}"));
            parts.push(format!(
                "{name} {:?}{doubt}{}",
                finding.kind,
                networks.unwrap_or_default()
            ));
        }
    }
    parts.join(", ")
}

/// Returns a listing with these rules, which are separated by semicolons.
fn iptables_listing(table: &str, rules: &str) -> String {
    let mut text = format!("*{table}\n:a - [0:0]\n:b - [0:0]\n");
    for chain in ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"] {
        writeln!(text, ":{chain} ACCEPT [0:0]").unwrap();
    }
    for rule in rules.split("; ") {
        writeln!(
            text,
            "-A {}",
            rule.replace("$SNAT", SNAT).replace("$MARK", MARK)
        )
        .unwrap();
    }
    text + "COMMIT\n"
}

fn read_iptables(table: &str, rules: &str) -> Ruleset {
    FakeHost::default()
        .with_iptables_nft(&iptables_listing(table, rules))
        .read()
}

/// Checks lines of the form `RULES => FINDINGS`.
fn check_iptables(table: &str, cases: &str) {
    for case in cases.lines() {
        let (rules, expected) = case.trim().split_once(" =>").unwrap();
        assert_eq!(
            summarize(&read_iptables(table, rules)),
            expected.trim(),
            "{rules}"
        );
    }
}

/// Returns a listing of the table `ip nat` with one rule.
fn nft_listing(hook: &str, statements: &str) -> String {
    format!(
        r#"{{"nftables": [{{"metainfo": {{}}}}, {{"a later kind of object": 1}},
        {{"chain": {{"family": "ip", "table": "nat", "name": "c", "type": "filter", "hook": "{hook}"}}}},
        {{"rule": {{"family": "ip", "table": "nat", "chain": "c", "expr": [{statements}]}}}}]}}"#
    )
}

#[test]
fn the_conditions_of_a_rule_decide() {
    check_iptables(
        "nat",
        r#"POSTROUTING ! -o docker0 $SNAT => server Snat
        POSTROUTING -o eth+ $SNAT => server Snat
        POSTROUTING -s 10.0.0.0/24 -o eth1 $SNAT =>
        POSTROUTING ! -d 10.0.0.0/8 $SNAT =>
        POSTROUTING ! -s 10.0.0.0/8 $SNAT =>
        POSTROUTING ! -d 172.16.0.0/12 $SNAT => server Snat
        POSTROUTING -m iprange --dst-range 10.0.0.1-10.0.0.11 $SNAT => server Snat
        POSTROUTING ! -p tcp $SNAT =>
        POSTROUTING -p tcp -m tcp ! --dport 5432 $SNAT =>
        POSTROUTING -p tcp -m tcp --sport 1024:65535 $SNAT => server Snat
        POSTROUTING -p tcp -m tcp --sport 50000 $SNAT =>
        POSTROUTING -m addrtype ! --src-type LOCAL $SNAT =>
        POSTROUTING -m conntrack --ctstate DNAT $SNAT =>
        POSTROUTING -m mark --mark 0x1 $SNAT =>
        POSTROUTING -m policy --dir out --pol none $SNAT => server Snat
        POSTROUTING -j SNAT --to-source 10.0.0.5 =>
        POSTROUTING -j SNAT --to-source 10.0.0.5:2000-3000 => server Snat
        POSTROUTING -m set --match-set far dst $SNAT => server Snat?
        POSTROUTING -o eth1 -m set --match-set far dst $SNAT =>
        POSTROUTING -m comment --comment -j $SNAT => server Snat
        POSTROUTING -m comment --comment "it\'s \" $SNAT" -j MASQUERADE =>"#,
    );
    check_iptables(
        "mangle",
        "POSTROUTING -p tcp -m tcp --tcp-flags SYN,RST SYN -j TCPMSS --set-mss 1200 => clients Mss, server Mss
        OUTPUT -p tcp -m tcpmss --mss 1361:1536 -j TCPMSS --set-mss 1360 => clients Mss, server Mss
        POSTROUTING -p tcp -j TCPMSS --clamp-mss-to-pmtu =>
        FORWARD -p tcp -j TCPMSS --set-mss 1200 =>
        PREROUTING -p tcp -m multiport --dports 80,5000:5001 $MARK => clients Mark
        PREROUTING -s 10.8.0.0/16 $MARK => clients Mark [10.8.0.0/16]
        PREROUTING ! -s 127.0.0.0/8 -m state --state NEW $MARK => clients Mark
        PREROUTING -i eth1 $MARK => clients Mark?
        PREROUTING -m socket --transparent $MARK =>
        OUTPUT -m mark --mark 0x0 -m conntrack --ctstate NEW $MARK => server Mark
        OUTPUT -m owner --uid-owner 999 $MARK => clients Mark?, server Mark?
        OUTPUT -j MARK --set-xmark 0x0/0xf0000 =>
        OUTPUT -j CONNMARK --restore-mark --nfmask 0xff --ctmask 0xff =>
        INPUT -m state --state NEW -j ACCEPT; INPUT -m state --state INVALID,UNTRACKED -j SYNPROXY --mss 1460 => clients Synproxy",
    );
}

#[test]
fn earlier_verdicts_and_the_conditions_of_jumps_count() {
    check_iptables(
        "nat",
        "POSTROUTING -d 10.0.0.0/8 -j RETURN; POSTROUTING $SNAT =>
        POSTROUTING -d 10.1.0.0/16 -j RETURN; POSTROUTING $SNAT => server Snat
        POSTROUTING -j MASQUERADE; POSTROUTING $SNAT =>
        POSTROUTING -j LOG; POSTROUTING $SNAT => server Snat
        POSTROUTING -j a; a -j RETURN; POSTROUTING $SNAT => server Snat
        POSTROUTING -j a; a -j b; b -j ACCEPT; POSTROUTING $SNAT =>
        POSTROUTING -g a; POSTROUTING $SNAT =>
        POSTROUTING -j a; a -g b; a -j ACCEPT; POSTROUTING $SNAT => server Snat
        POSTROUTING -d 10.1.0.0/16 -j a; a -d 10.0.0.0/8 $SNAT =>
        POSTROUTING -m time -j RETURN; POSTROUTING $SNAT => server Snat?
        POSTROUTING -m time -j a; a $SNAT => server Snat?
        POSTROUTING -m time -j a; a -j ACCEPT; POSTROUTING $SNAT => server Snat?
        POSTROUTING -j a; a -m time -j RETURN; a -j ACCEPT; POSTROUTING $SNAT => server Snat?
        POSTROUTING -m time -j a; a -m time -j RETURN; POSTROUTING $SNAT => server Snat
        a $SNAT =>",
    );
    check_iptables(
        "mangle",
        "OUTPUT -d 10.0.0.0/9 -j ACCEPT; OUTPUT -d 10.0.0.0/8 $MARK => clients Mark [10.128.0.0/9]
        OUTPUT -m state --state ESTABLISHED -j ACCEPT; OUTPUT $MARK => server Mark",
    );
}

#[test]
fn rules_for_ipv6_do_not_apply_to_ipv4() {
    let listing = iptables_listing("mangle", "OUTPUT $MARK");
    let ruleset = FakeHost::default()
        .prints("ip6tables-save", &listing)
        .read();
    assert_eq!(ruleset.tables.len(), 1);
    assert_eq!(summarize(&ruleset), "");
}

#[test]
fn a_missing_program_only_matters_if_a_table_stays_unread() {
    let listing = iptables_listing("nat", "POSTROUTING $SNAT");
    let partial = "# Table `nat' contains incompatible base-chains\n*nat\nCOMMIT";
    let json = nft_listing(
        "postrouting",
        r#"{"xt": {"type": "target", "name": "SNAT"}}"#,
    );
    let nat = || FakeHost::with_table("ip nat");
    let legacy = || FakeHost {
        has_legacy_tables: true,
        ..FakeHost::default()
    };
    for (host, expected) in [
        (FakeHost::default(), ""),
        (nat(), "`nft` is not installed"),
        (nat().with_iptables_nft(&listing), "server Snat"),
        (nat().with_iptables_nft(partial), "`nft` is not installed"),
        (
            nat().prints("iptables-save", "*nat"),
            "`nft` is not installed",
        ),
        (nat().prints(NFT, &json), "server Snat?"),
        (nat().prints(NFT, &json).with_iptables_nft("*nat"), ""),
        (
            nat().prints(NFT, "table ip nat {}"),
            "`nft --json list ruleset` prints an unknown format",
        ),
        (legacy().prints("iptables-save", &listing), "server Snat"),
        (
            legacy().with_iptables_nft(""),
            "`iptables-legacy-save` is not installed",
        ),
        (
            legacy()
                .with_iptables_nft("")
                .prints("iptables-legacy-save", &listing),
            "server Snat",
        ),
    ] {
        assert_eq!(summarize(&host.read()), expected, "{:?}", host.outputs);
    }
}

#[test]
fn a_program_that_fails_keeps_its_rules_until_it_works_again() {
    let mut host = FakeHost::default();
    host.outputs.insert("iptables-save", None);
    let ruleset = read_iptables("nat", "POSTROUTING $SNAT")
        .read_from(&host)
        .read_from(&host);
    assert_eq!(
        summarize(&ruleset),
        "`iptables-save` does not answer, server Snat"
    );
    assert_eq!(
        summarize(&ruleset.read_from(&host.with_iptables_nft(""))),
        ""
    );
}

#[test]
fn the_statements_of_other_versions_of_nft_spoil_no_listing() {
    let snat = r#"{"snat": {"addr": "10.0.0.9"}}"#;
    let flags = |mask| {
        format!(
            r#"{{"match": {{"op": "==", "right": "syn",
        "left": {{"&": [{{"payload": {{"protocol": "tcp", "field": "flags"}}}}, {mask}]}}}}}}, {snat}"#
        )
    };
    for (statements, expected) in [
        (flags(r#"["syn", "rst"]"#), "server Snat"),
        (
            flags(r#"{"|": [{"|": ["fin", "syn"]}, "rst"]}"#),
            "server Snat",
        ),
        (flags(r#"{"|": ["fin", "syn", "rst"]}"#), "server Snat"),
        (format!(r#"{{"later": [1]}}, {snat}"#), "server Snat?"),
        (format!(r#"{{"match": 7}}, {snat}"#), "server Snat?"),
        (
            r#"{"xt": null}"#.to_owned(),
            "clients Unknown?, server Unknown?",
        ),
        (
            r#""jump { meta mark set 0x3 }""#.to_owned(),
            "clients Unknown?, server Unknown?",
        ),
        (r#""flow add @fast""#.to_owned(), ""),
    ] {
        let host =
            FakeHost::with_table("ip nat").prints(NFT, &nft_listing("postrouting", &statements));
        assert_eq!(summarize(&host.read()), expected, "{statements}");
    }
}

#[test]
fn a_huge_rule_set_hides_no_rule_and_is_not_kept() {
    let services = (1..20_000).map(|port| format!("OUTPUT -p tcp -m tcp --dport {port} -j a; "));
    let ruleset = read_iptables(
        "nat",
        &(String::from_iter(services) + "a -j DNAT; POSTROUTING $SNAT"),
    );
    assert_eq!(summarize(&ruleset), "server Snat");
    assert_eq!(
        Vec::from_iter(ruleset.tables[0].chains.keys()),
        ["POSTROUTING"]
    );
}

#[test]
fn an_endless_search_ends_in_doubt() {
    let rules = "a -j a; ".repeat(10) + "POSTROUTING -j a; POSTROUTING $SNAT";
    assert_eq!(summarize(&read_iptables("nat", &rules)), "server Unknown?");
}

/// Returns whether a rule for owners is found for the server 10.0.0.11:5432 on eth0, and for a port
/// of the proxy on loopback.
fn summarize_owners(ruleset: &Ruleset) -> String {
    let rules = OwnerRules {
        tables: Arc::clone(&ruleset.owner_tables),
        can_connect_directly: true,
    };
    let destinations = [
        ("server", [10, 0, 0, 11], Some(5432), "eth0"),
        ("proxy", [127, 0, 0, 1], None, "lo"),
    ];
    let found = destinations.map(|(name, address, port, nic)| {
        let finding = rules.find(&Destination {
            address: address.into(),
            port,
            nic: Some(nic.to_owned()),
        })?;
        Some(format!("{name}{}", if finding.applies { "" } else { "?" }))
    });
    Vec::from_iter(found.into_iter().flatten()).join(", ")
}

/// Checks lines of the form `RULES => FINDINGS`, in a table whose chain OUTPUT has this `policy`.
fn check_owners(table: &str, policy: &str, cases: &str) {
    for case in cases.lines() {
        let (rules, expected) = case.trim().split_once(" =>").unwrap();
        let listing = iptables_listing(table, &rules.replace("$USER", "-m owner --uid-owner 7"));
        let listing = listing.replace(":OUTPUT ACCEPT", &format!(":OUTPUT {policy}"));
        let ruleset = FakeHost::default().with_iptables_nft(&listing).read();
        assert_eq!(summarize_owners(&ruleset), expected.trim(), "{rules}");
    }
}

#[test]
fn a_rule_for_owners_counts_if_the_syn_may_then_be_dropped_or_marked() {
    check_owners(
        "filter",
        "ACCEPT",
        "OUTPUT $USER -j REJECT => server, proxy
        OUTPUT -d 10.0.0.0/24 -p tcp -m tcp --dport 5432 -m owner ! --uid-owner 7 -j DROP => server
        OUTPUT -o eth0 -m owner --gid-owner 7 --suppl-groups -j DROP => server
        OUTPUT -o eth1 $USER -j DROP =>
        OUTPUT -o lo -m cgroup --path user.slice -j DROP => proxy
        OUTPUT -d 127.0.0.0/8 -p tcp -m tcp ! --dport 5000 -m cgroup --cgroup 7 -j DROP => proxy
        OUTPUT -o lo -p tcp -m tcp --dport 6379 $USER -j DROP =>
        OUTPUT -o lo -j ACCEPT; OUTPUT $USER -j DROP => server
        OUTPUT -d 169.254.0.0/16 $USER -j DROP =>
        OUTPUT -p udp $USER -j DROP =>
        OUTPUT -m set --match-set db dst $USER -j DROP => server?, proxy?
        OUTPUT $USER -j LOG; OUTPUT -j DROP =>
        OUTPUT $USER -j ACCEPT; OUTPUT -m conntrack --ctstate INVALID -j DROP =>
        OUTPUT $USER -j ACCEPT; OUTPUT -d 10.0.0.11/32 -j DROP => server
        OUTPUT $USER -j ACCEPT; OUTPUT -d 10.0.0.11/32 -j ACCEPT; OUTPUT -j DROP => proxy
        OUTPUT $USER -j a; a -o lo -j RETURN; a -j REJECT => server
        OUTPUT -o eth0 -j a; a $USER -j RETURN; a -j DROP => server
        OUTPUT -j a; a -j ACCEPT; OUTPUT $USER -j DROP =>
        OUTPUT -j a; a -m time -j RETURN; a -j ACCEPT; OUTPUT $USER -j DROP => server?, proxy?
        OUTPUT -g a; OUTPUT $USER -j DROP =>
        a $USER -j DROP =>",
    );
    check_owners(
        "filter",
        "DROP",
        "OUTPUT $USER -j ACCEPT => server, proxy
        OUTPUT -o lo -j ACCEPT; OUTPUT -j a; a $USER -j ACCEPT => server
        OUTPUT -p udp $USER -j ACCEPT; OUTPUT -o lo -j ACCEPT =>
        OUTPUT $USER -j ACCEPT; OUTPUT -p tcp -j ACCEPT =>",
    );
    check_owners("mangle", "ACCEPT", "OUTPUT -o eth0 $USER $MARK => server");
}

#[test]
fn the_rules_of_a_service_mesh_are_none_for_owners() {
    // Istio, then Linkerd.
    check_owners(
        "nat",
        "ACCEPT",
        "OUTPUT -p tcp -j a; a ! -d 127.0.0.1/32 -o lo $USER -j b; a -o lo -m owner ! --uid-owner 7 -j RETURN; a $USER -j RETURN; a -j b; b -p tcp -j REDIRECT --to-ports 15001 =>
        OUTPUT -j a; a $USER -j RETURN; a -o lo -j RETURN; a -p tcp -j REDIRECT --to-ports 4140 =>",
    );
    // Istio with TPROXY.
    let rule = "OUTPUT ! -d 127.0.0.1/32 -o lo -p tcp $USER $MARK =>";
    check_owners("mangle", "ACCEPT", rule);
}

#[test]
fn nftables_has_several_tests_of_the_owner() {
    let drop_if = |left: &str| {
        format!(r#"{{"match": {{"op": "!=", "left": {left}, "right": 7}}}}, {{"drop": null}}"#)
    };
    let extension = r#"{"xt": {"type": "match", "name": "owner"}}, {"drop": null}"#;
    let host = |statements: &str| {
        FakeHost::with_table("ip nat").prints(NFT, &nft_listing("output", statements))
    };
    for (statements, expected) in [
        (drop_if(r#"{"meta": {"key": "skuid"}}"#), "server, proxy"),
        (drop_if(r#"{"meta": {"key": "skgid"}}"#), "server, proxy"),
        (drop_if(r#"{"meta": {"key": "cgroup"}}"#), "server, proxy"),
        (
            drop_if(r#"{"socket": {"key": "cgroupv2"}}"#),
            "server, proxy",
        ),
        (
            drop_if(r#"{"concat": [{"meta": {"key": "skuid"}}, {"meta": {"key": "oif"}}]}"#),
            "server?, proxy?",
        ),
        (drop_if(r#"{"meta": {"key": "length"}}"#), ""),
        (
            r#""jump { meta skuid 7 drop }""#.to_owned(),
            "server?, proxy?",
        ),
        (extension.to_owned(), "server, proxy"),
    ] {
        let found = summarize_owners(&host(&statements).read());
        assert_eq!(found, expected, "{statements}");
    }
    // Only `iptables-save` prints the ports of this rule.
    let rule = "OUTPUT -p tcp -m multiport --dports 25,587 -m owner --uid-owner 7 -j DROP";
    let host = host(extension).with_iptables_nft(&iptables_listing("nat", rule));
    assert_eq!(summarize_owners(&host.read()), "");
}

#[test]
fn a_limit_on_open_connections_is_found_in_each_listing() {
    let counts = |host: FakeHost| host.read().counts_connections;
    let iptables = |rule| FakeHost::default().with_iptables_nft(&iptables_listing("filter", rule));
    let nft = |rule| FakeHost::with_table("ip nat").prints(NFT, &nft_listing("input", rule));
    assert!(counts(iptables(
        "INPUT -m connlimit --connlimit-above 2 -j DROP"
    )));
    assert!(counts(nft(
        r#"{"ct count": {"val": 2, "inv": true}}, {"drop": null}"#
    )));
    assert!(counts(nft(
        r#"{"xt": {"type": "match", "name": "connlimit"}}, {"drop": null}"#
    )));
    assert!(!counts(iptables(
        "INPUT -m conntrack --ctstate INVALID -j DROP"
    )));
    assert!(!counts(nft(r#"{"limit": {"rate": 2}}, {"counter": null}"#)));
}
