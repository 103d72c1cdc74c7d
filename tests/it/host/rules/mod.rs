//! `lb check --host` with real rules and policies: each applies, does not apply, or is not understood.

use std::process::Command;

use lb_tests::lab::in_new_namespace;
use lb_tests::{binaries, privileged};

use super::features::BPF_PROG_LOAD;
use super::filters::without_bpf_command;

const NETWORK: &str = "ip link add eth0 up type veth peer eth1
    ip link set eth1 up
    ip address add 10.0.0.5/24 dev eth0
    ip address add fd00::5/64 dev eth0 nodad
    ip address add 192.0.2.5/24 dev eth1";

/// The proxy may not step in, so each rule that applies causes a warning.
const FILE: &str = "interface = ['eth0', 'eth1']
    pool.p.server = '10.0.0.11:5432'
    service.s = { listen = '10.0.0.5:5000', pool = 'p', proxy_fallback = false }";

/// Runs `script` on a new host, with `$RULES` in its environment. Returns the output of the check.
fn check(file: &str, script: &str, rules: &str) -> String {
    let script =
        format!("{NETWORK}\n{script}\necho \"$FILE\" | \"$0\" check --host --offline -f - 2>&1");
    let mut shell = Command::new("sh");
    shell
        .args(["-ec", &script])
        .arg(binaries::find("lb").unwrap());
    shell.envs([("FILE", file), ("RULES", rules), ("LB_SOCKET", "/dev/null")]);
    // The check would spend seconds in the verifier.
    let run = || in_new_namespace(|| Ok(shell.output()?));
    let output = without_bpf_command(BPF_PROG_LOAD, run).unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains("forwarding:"), "{rules}: {output:?}");
    text
}

#[track_caller]
fn expect(answer: &str, file: &str, script: &str, rules: &str) {
    let output = check(file, script, rules);
    let found = match Vec::from_iter(
        output
            .lines()
            .filter(|line| line.contains("warning:"))
            .filter(|line| line.contains("bypass") || line.contains("refuses")),
    )[..]
    {
        [] => "no",
        [line] if line.contains("cannot read") => "unread",
        [line] if line.contains("of s may bypass") => "unknown",
        [line] if line.contains("of s bypass") => "yes",
        [line] if line.contains("s refuses the connections that") => "refused",
        _ => "another message",
    };
    assert_eq!(found, answer, "{script}\n{rules}\n{output}");
}

const LOAD_NFT: &str = "echo \"$RULES\" | nft -f -";

fn table(hook: &str, rules: &str) -> String {
    let kind = if rules.contains("snat") {
        "nat"
    } else {
        "filter"
    };
    format!(
        "table inet t {{
            set far {{ type ipv4_addr; }}
            map ports {{ type inet_service : verdict; elements = {{ 22 : accept, 23 : drop }}; }}
            chain marks {{ meta mark set 2; }}
            chain c {{ type {kind} hook {hook} priority 0; {rules}; }}
        }}"
    )
}

/// Checks lines of the form `ANSWER: RULES`.
fn check_nftables(file: &str, hook: &str, cases: &str) {
    for case in cases.lines() {
        let (answer, rules) = case.trim().split_once(": ").unwrap();
        expect(answer, file, LOAD_NFT, &table(hook, rules));
    }
}

#[test]
fn a_rule_applies_does_not_apply_or_is_not_understood() {
    privileged!();
    check_nftables(
        FILE,
        "postrouting",
        "yes: oifname { eth0, eth7 } ip daddr 10.0.0.0/24 counter snat ip to 10.0.0.9
        no: oifname eth1 snat ip to 10.0.0.9
        no: ip daddr != 10.0.0.0/8 snat ip to 10.0.0.9
        no: ip daddr 10.0.0.0/8 return; snat ip to 10.0.0.9
        unknown: ip daddr @far snat ip to 10.0.0.9",
    );
}

mod variants {
    use super::*;

    #[test]
    fn the_expressions_of_nftables() {
        privileged!();
        check_nftables(
            FILE,
            "postrouting",
            r#"yes: meta mark 0 tcp dport 5432 meta mark set 2
            yes: meta protocol ip tcp dport 5432 meta mark set meta mark & 0xff00 | 2
            yes: meta mark set ip daddr map { 10.0.0.11 : 2 }
            no: tcp dport 5432 meta mark set ip daddr map { 10.0.0.11 : 0, 10.0.0.12 : 2 }
            no: meta mark set ct mark; udp dport != 53 jump marks; meta mark & 4 != 0 jump marks
            yes: ct state new ct direction original tcp dport > 5431 ct mark set 2
            no: ct state new tcp dport > 5432 jump marks; tcp dport < 5432 jump marks
            yes: oifname vmap { eth0 : goto marks, eth1 : accept }
            no: ct state vmap { new : accept, established : accept }; jump marks
            unknown: tcp dport vmap @ports; jump marks
            unknown: limit rate 1/second jump marks; ip daddr @far tcp option maxseg size set 1200
            yes: oifname "eth*" tcp flags syn tcp option maxseg size set 1200
            yes: tcp flags & (syn | rst) == syn tcp option maxseg size > 1200 tcp option maxseg size set 1200
            no: tcp flags syn tcp option maxseg size set rt mtu; tcp flags rst jump marks
            yes: meta l4proto { 6, 17 } fib daddr type != local snat ip to 10.0.0.9
            no: snat ip to 10.0.0.5
            no: snat ip6 to fd00::9
            no: ip6 daddr != fd00::/8 jump marks; accept comment "meta mark set 2""#,
        );
        check_nftables(
            FILE,
            "input",
            "yes: tcp dport { 80, 5000-5001 } ct state invalid,untracked synproxy mss 1460 wscale 7
            no: tcp dport 443 synproxy mss 1460 wscale 7",
        );
        check_nftables(FILE, "forward", "no: jump marks");
        check_nftables(
            &FILE
                .replace("10.0.0.11", "[fd00::11]")
                .replace("10.0.0.5", "[fd00::5]"),
            "postrouting",
            "yes: ip6 daddr fd00::/64 snat ip6 to fd00::9
            no: ip6 daddr != fd00::/64 snat ip6 to fd00::9; snat ip to 10.0.0.9",
        );
    }

    #[test]
    fn missing_programs_cause_one_note_if_a_table_is_in_use() {
        privileged!();
        let script = format!("{LOAD_NFT}; PATH=/no/programs");
        let rules = table("output", "jump marks");
        expect("unread", FILE, &script, &rules);
        expect("no", FILE, &script, "table inet empty");
        expect(
            "no",
            FILE,
            &script,
            &rules.replacen('{', "{ flags dormant;", 1),
        );
    }

    #[test]
    fn firewalld_and_kube_proxy_keep_the_kernel_path() {
        privileged!();
        let firewalld = include_str!("firewalld.nft");
        expect("no", FILE, LOAD_NFT, firewalld);
        expect("yes", FILE, LOAD_NFT, &firewalld.replace("8080", "5000"));
        expect("no", FILE, LOAD_NFT, include_str!("kube-proxy.nft"));
    }

    #[test]
    fn a_doubtful_mark_counts_if_its_routing_rule_leads_elsewhere() {
        privileged!();
        let tailscale = "ip rule add fwmark 0x80000/0xff0000 lookup main pref 5210
            ip rule add fwmark 0x80000/0xff0000 unreachable pref 5250";
        for (mark, route, counts) in [
            ("1", "10.0.0.11 via 192.0.2.1", true),
            ("1", "unreachable default", true),
            ("meta mark | 3", "10.0.0.11 via 10.0.0.1", true),
            ("1", "10.0.0.12 via 192.0.2.1", false),
            ("1", "10.0.0.11 dev eth0", false),
            ("1", "local default dev lo", false),
            ("0x4000", "10.0.0.11 via 192.0.2.1", false),
            ("0x80000", "10.0.0.11 via 192.0.2.1", false),
        ] {
            let script = format!(
                "{LOAD_NFT}; ip link set lo up; {tailscale}
                ip route add table 100 {route}; ip rule add fwmark 1/1 table 100 pref 100"
            );
            let rules = table("output", &format!("ip daddr @far meta mark set {mark}"));
            let output = check(FILE, &script, &rules);
            let found = output.contains("may bypass a route for marked packets");
            assert_eq!(found, counts, "{mark}, {route}: {output}");
        }
    }

    #[test]
    fn only_a_certain_bypass_overrides_an_ipsec_policy() {
        privileged!(Xfrm);
        let add = "ip xfrm policy add";
        let protect =
            format!("{add} dst 10.0.0.0/24 proto 6 dport 5432 dir out priority 9 tmpl proto esp");
        for (answer, bypass) in [
            ("no", "dst 10.0.0.11 dir out priority 8"),
            ("unknown", "dst 10.0.0.11 dir out priority 9"),
            ("refused", "dst 10.0.0.11 dir out priority 10"),
            ("refused", "dst 10.0.0.11 proto 6 dport 22 dir out"),
            ("refused", "src 10.0.0.6 dst 10.0.0.11 dir out"),
            ("unknown", "dst 10.0.0.11 dev eth1 dir out"),
            ("refused", "dst 10.0.0.11 dir out mark 2"),
            ("refused", "src 10.0.0.11 dir in"),
        ] {
            expect(answer, FILE, &format!("{add} {bypass}; {protect}"), "");
        }
        expect("yes", FILE, &format!("{protect} level use"), "");
        let from_vip = format!("snat.address = '10.0.0.9'\n{FILE}");
        for (answer, source) in [("refused", "10.0.0.5"), ("unknown", "172.16.0.0/12")] {
            let policy = protect.replace("dst", &format!("src {source} dst"));
            expect(answer, &from_vip, &policy, "");
        }
        let marked = format!("{add} dst 10.0.0.11 dir out mark 2 tmpl proto esp; {LOAD_NFT}");
        expect("no", FILE, &marked, "");
        let output = check(FILE, &marked, &table("output", "ip daddr @far jump marks"));
        assert!(output.contains("may bypass an IPsec policy"), "{output}");
    }
}

mod examples {
    use lb_tests::privilege::has_requirements;

    use super::*;

    #[test]
    fn container_networks_and_ufw_keep_the_kernel_path_and_hide_no_rule() {
        privileged!();
        if !has_requirements(&["iptables-nft", "iptables-legacy"]) {
            return;
        }
        for rules in [
            include_str!("aws-cni.iptables"),
            include_str!("calico.iptables"),
            include_str!("cilium.iptables"),
            include_str!("docker.iptables"),
            include_str!("kube-proxy.iptables"),
            include_str!("ufw.iptables"),
        ] {
            for program in ["iptables-nft", "iptables-legacy"] {
                let load = format!("echo \"$RULES\" | {program}-restore --wait");
                expect("no", FILE, &load, rules);
                let own = "--wait -t nat -A POSTROUTING -o eth0 -j SNAT --to-source 10.0.0.9";
                expect("yes", FILE, &format!("{load}; {program} {own}"), rules);
            }
        }
    }
}
