//! A lab whose balancer has network cards with their real drivers, in place of a veth. It takes all cards
//! of the machine, so it only runs in the virtual machines of [`drivers`](super::drivers).

use std::{fs, thread};

use lb_tests::balancer::{Hook, WRITE_SERVICE};
use lb_tests::fake::{ReportedRole, echo};
use lb_tests::http::Connection;
use lb_tests::lab::{Lab, NIC, Spec, address, firewall, ip as root};
use lb_tests::machine::Machine;
use lb_tests::traffic::{Failure, bulk};
use lb_tests::wait::wait_until;
use serde_json::Value;

use crate::fixture::{Site, WAIT_TIMEOUT, ip};

/// The model and the driver of the card that connects the lab's switch to the balancer's cards.
pub const SWITCH_CARD: &str = "e1000";

const PATIENT_CHECK: &str = r#"interval = "1s", timeout = "10s", rise = 1, fall = 10"#;

/// Returns a lab in which the switch has the card `wire`, and the balancer has only the cards `card0`
/// and so on.
fn lab_with_cards() -> Lab {
    assert!(Machine::is_inside());
    let lab = Lab::new(&Spec::for_test(2).without_peer_program()).unwrap();
    ip(lab.balancer(), &format!("link del {NIC}"));
    let nics: Vec<_> = fs::read_dir("/sys/class/net").unwrap().flatten().collect();
    let mut names = (0..).map(|number| format!("card{number}"));
    for nic in nics {
        let Ok(driver) = fs::read_link(nic.path().join("device/driver")) else {
            continue;
        };
        let (host, name) = match driver.ends_with(SWITCH_CARD) {
            true => (lab.switch(), "wire".to_owned()),
            false => (lab.balancer(), names.next().unwrap()),
        };
        let old = nic.file_name().into_string().unwrap();
        root::ip(&["link", "set", &old, "netns", host.name(), "name", &name]).unwrap();
    }
    lab
}

#[test]
#[ignore = "takes the machine's cards; `drivers` starts a virtual machine for it"]
fn native_xdp() {
    let lab = lab_with_cards();
    ip(lab.switch(), "link set wire master br0 up");
    ip(lab.balancer(), &format!("link set card0 name {NIC}"));
    check(lab, Hook::Native, NIC);
}

#[test]
#[ignore = "takes the machine's cards; `drivers` starts a virtual machine for it"]
fn tc_on_a_bond_with_a_vlan() {
    let lab = lab_with_cards();
    ip(lab.switch(), "link set wire up");
    ip(
        lab.switch(),
        "link add link wire name tagged master br0 up type vlan id 7",
    );
    for command in [
        "link add both type bond mode active-backup miimon 100",
        "link set card0 master both",
        "link set card1 master both",
        "link set both up",
        &format!("link add link both name {NIC} type vlan id 7"),
    ] {
        ip(lab.balancer(), command);
    }
    check(lab, Hook::Tc, "card0");
}

/// `802.3ad` needs a switch with LACP. Its ports share one address, like those of `balance-xor`.
const BOND_MODES: [&str; 5] = [
    "active-backup",
    "active-backup fail_over_mac active",
    "balance-xor",
    "balance-tlb",
    "balance-alb",
];

#[test]
#[ignore = "takes the machine's cards; `drivers` starts a virtual machine for it"]
fn tc_on_the_usual_bonds() {
    let lab = lab_with_cards();
    ip(lab.switch(), "link set wire master br0 up");
    add_bond(&lab, BOND_MODES[0]);
    let builder = Site::builder().lab(lab).hook(Hook::Tc).leader_serves(echo);
    let mut site = builder.start_with(|configuration| {
        configuration.check = PATIENT_CHECK.to_owned();
    });
    for mode in BOND_MODES {
        println!("step: {mode}");
        if mode != BOND_MODES[0] {
            site.balancer.terminate().unwrap();
            ip(site.lab.balancer(), &format!("link del {NIC}"));
            add_bond(&site.lab, mode);
            for host in site.lab.nodes().iter().chain([site.client()]) {
                ip(host, &format!("neighbour flush dev {NIC}"));
            }
            site.balancer.start_process().unwrap();
            site.wait_for_all_targets();
        }
        assert!(
            wait_until(WAIT_TIMEOUT, || site.connect().is_ok()),
            "{mode}"
        );
        let mut session = site.connect().unwrap();
        if mode == "balance-alb" {
            // The bond tells this address to some of its neighbours.
            let (vip, mac) = (address::VIP, link(&site, "card1")["address"].clone());
            let mac = mac.as_str().unwrap();
            ip(
                site.client(),
                &format!("neighbour replace {vip} lladdr {mac} dev {NIC}"),
            );
            site.connect().unwrap().ping().unwrap();
        } else if mode.starts_with("active-backup") {
            ip(
                site.lab.balancer(),
                &format!("link set {NIC} type bond active_slave card1"),
            );
        }
        assert_eq!(session.ping(), Ok(()), "{mode}");
        let outcome = bulk::echo(site.client(), site.family().write(), 100_000, 1);
        assert!(outcome.is_ok(), "{mode}: {outcome:?}");
        assert_eq!(site.balancer.status().unwrap().proxied, 0, "{mode}");
    }
    assert!(!site.balancer.output().contains("does not reach"));
}

fn add_bond(lab: &Lab, mode: &str) {
    let host = lab.balancer();
    ip(
        host,
        &format!("link add {NIC} type bond miimon 100 mode {mode}"),
    );
    for card in ["card0", "card1"] {
        ip(host, &format!("link set {card} down"));
        ip(host, &format!("link set {card} master {NIC}"));
    }
    bring_up(lab);
}

#[test]
#[ignore = "takes the machine's cards; `drivers` starts a virtual machine for it"]
fn lro() {
    let lab = lab_with_cards();
    ip(lab.switch(), "link set wire master br0 up");
    ip(lab.balancer(), &format!("link set card0 name {NIC}"));
    bring_up(&lab);
    let builder = Site::builder().lab(lab).hook(Hook::Tc).leader_serves(echo);
    let mut site = builder.start_with(|configuration| {
        configuration.check = PATIENT_CHECK.to_owned();
        configuration.interfaces.clear();
    });
    let fix = format!("ethtool -K {NIC} lro off");
    let has_lro = |site: &Site| {
        site.nic("ethtool", &["-k"])
            .contains("large-receive-offload: on")
    };
    let transfers_in_kernel = |site: &Site| {
        assert!(wait_until(WAIT_TIMEOUT, || site.connect().is_ok()));
        // Unlike `bulk::echo`, this sends no FIN before the first answer. The proxy would take that FIN
        // for a timeout if the emulator needs more than 0.2 s for the server's handshake.
        let transfer = bulk::Transfer::start(site.client(), site.family().write(), 1);
        let is_complete = wait_until(WAIT_TIMEOUT, || transfer.received() >= 200_000);
        transfer.stop().unwrap();
        assert!(is_complete);
        site.balancer.stats().unwrap().packets("forward") > 0
    };
    let changes = carrier_changes(&site, NIC);

    println!("step: with a configured hook, the proxy steps in");
    assert!(has_lro(&site));
    assert!(site.lb_output(&["status"]).contains(&fix));
    assert!(!transfers_in_kernel(&site));

    println!("step: `auto` keeps the hook, and switches LRO off");
    site.stop_for_restart();
    let toml = site
        .configuration
        .to_toml()
        .replacen("\"tc\"", "\"auto\"", 1);
    fs::write(site.balancer.configuration(), toml).unwrap();
    site.balancer.start_process().unwrap();
    site.wait_for_all_targets();
    assert!(!has_lro(&site));
    assert!(!site.lb_output(&["status"]).contains(&fix));
    assert!(wait_until(WAIT_TIMEOUT, || transfers_in_kernel(&site)));
    assert_eq!(carrier_changes(&site, NIC), changes);
}

/// Returns what `ip link` says about a card.
fn link(site: &Site, card: &str) -> Value {
    let host = site.lab.balancer().name();
    let mut show = std::process::Command::new("ip");
    show.args(["-n", host, "-j", "-s", "-s", "link", "show", card]);
    let mut links: Value = serde_json::from_slice(&show.output().unwrap().stdout).unwrap();
    links[0].take()
}

/// Returns how often the link of a card has come or gone.
fn carrier_changes(site: &Site, card: &str) -> u64 {
    let changes = &link(site, card)["stats64"]["tx"]["carrier_changes"];
    changes.as_u64().unwrap()
}

fn bring_up(lab: &Lab) {
    let (own, length) = (address::BALANCER, address::PREFIX_LENGTH);
    ip(
        lab.balancer(),
        &format!("address add {own}/{length} dev {NIC}"),
    );
    ip(lab.balancer(), &format!("link set {NIC} up"));
}

fn check(lab: Lab, hook: Hook, card: &str) {
    bring_up(&lab);
    let builder = Site::builder().lab(lab).hook(hook).leader_serves(echo);
    let mut site = builder.start_with(|configuration| {
        configuration.check = PATIENT_CHECK.to_owned();
        configuration.write_service = "queue_timeout = \"2m\"".to_owned();
    });
    let describe = |site: &Site| site.lb_output(&["stats"]) + &site.balancer.output();
    assert!(
        wait_until(WAIT_TIMEOUT, || site.connect().is_ok()),
        "{}",
        describe(&site)
    );
    let mut session = site.connect().unwrap();
    let changes = carrier_changes(&site, card);

    println!("step: a bulk transfer");
    let outcome = bulk::echo(site.client(), site.family().write(), 1_000_000, 1);
    assert!(outcome.is_ok(), "{outcome:?}\n{}", describe(&site));

    println!("step: the firewall");
    let rules = "table inet bans { chain input {
        type filter hook input priority filter - 1
        tcp dport 8080 reject with tcp reset
    }; }";
    firewall::load(site.lab.balancer(), rules).unwrap();
    assert_eq!(site.connect().err(), Some(Failure::Refused));
    firewall::load(site.lab.balancer(), "delete table inet bans").unwrap();

    println!("step: the queue");
    site.wait_for_queue();
    site.lb_output(&["pause", WRITE_SERVICE, "--timeout", "5m"]);
    thread::scope(|scope| {
        let client = scope.spawn(|| site.connect());
        let waits = || site.balancer.status().unwrap().waiting() == 1;
        assert!(wait_until(WAIT_TIMEOUT, waits));
        site.lb_output(&["resume", WRITE_SERVICE]);
        client.join().unwrap().unwrap().ping().unwrap();
    });

    println!("step: a restart, and a reload that replaces the programs");
    site.restart();
    site.wait_for_all_targets();
    site.configuration.write_service += "\nsource.connections = 100";
    site.balancer.write(&site.configuration).unwrap();
    site.balancer.reload().unwrap();
    site.balancer.expect_log("replaced the kernel programs");
    session.ping().unwrap();
    assert_eq!(carrier_changes(&site, card), changes);

    println!("step: a failover");
    site.set_role(1, ReportedRole::replica(2));
    site.set_role(2, ReportedRole::leader(2));
    site.wait_for_writer(Some(2));
    assert_eq!(session.ping(), Err(Failure::Reset));
    let mut next = site
        .client()
        .enter(|| Connection::open(address::WRITE, WAIT_TIMEOUT))
        .unwrap();
    next.send("GET", "/whoami", None).unwrap();
    assert_eq!(next.receive().unwrap().json()["node"], 2);
}
