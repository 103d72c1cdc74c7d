//! Tests the packaged units on a host whose clients are its own programs and containers.

use std::fs;
use std::io::Read as _;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;

use lb_tests::balancer::Status;
use lb_tests::fake::ReportedRole;
use lb_tests::http::Connection;
use lb_tests::lab::{Namespace, Process, Spec, address, firewall};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::wait_until;

use crate::clouds::recipe;
use crate::fixture::{Site, WAIT_TIMEOUT, ip};
use crate::packaging::debian::Debian;

const DROP_IN: &str = "/usr/share/lb/containers.conf";
/// What ufw does by default, with the rule of the manual.
const FIREWALL: &str = r#"table inet host {
    chain input {
        type filter hook input priority 0; policy drop
        ct state established,related accept
        iif lo accept
        iifname "docker0" ip daddr 172.17.0.1 tcp dport 5000 accept
    }
}"#;

/// Replaces the agent of `site` by a Debian with the package, and with this configuration.
fn install(site: &mut Site, toml: &str) -> Debian {
    assert!(site.balancer.terminate().unwrap().success());
    let debian = Debian::boot(&site.lab);
    debian.install();
    fs::write(debian.path("/etc/lb/lb.toml"), toml).unwrap();
    debian
}

fn wait_for_service(debian: &Debian, service: &str) {
    let is_ready = || {
        debian
            .try_run(&["lb", "ready", "--service", service])
            .status
            .success()
    };
    assert!(wait_until(WAIT_TIMEOUT, is_ready), "{}", debian.journal());
}

fn check_host(debian: &Debian) -> String {
    // The path in `cgroup` is only valid in the cgroup namespace of the system.
    debian.run(&[
        "sh",
        "-c",
        "nsenter --target 1 --cgroup lb check --host 2>&1",
    ])
}

/// Connects `container` to a new bridge of `host`, as Docker does.
fn add_bridge(host: &Namespace, container: &Namespace) {
    ip(host, "link add docker0 up type bridge");
    ip(host, "address add 172.17.0.1/16 dev docker0");
    ip(
        host,
        &format!(
            "link add veth0 up master docker0 type veth peer eth7 netns {}",
            container.name()
        ),
    );
    ip(container, "address add 172.17.0.2/16 dev eth7");
    ip(container, "link set eth7 up");
}

#[test]
fn the_recipe_for_clouds_serves_the_host_and_its_containers_only() {
    privileged!();
    let mut site = Site::builder().spec(Spec::for_test(3).clients(2)).start();
    let debian = install(&mut site, &recipe("On each application host"));
    let (host, stranger, container) = (site.lab.balancer(), site.client(), &site.lab.clients()[1]);
    let [localhost, bridge]: [SocketAddr; 2] =
        ["127.0.0.1:5000", "172.17.0.1:5000"].map(|it| it.parse().unwrap());
    firewall::load(host, "flush ruleset").unwrap();
    // At a boot, Docker may start after lb.
    debian.run(&["systemctl", "start", "lb"]);
    wait_for_service(&debian, "write");
    add_bridge(host, container);

    // Linux accepts packets for the bridge's address on each interface.
    ip(
        stranger,
        &format!("route add 172.17.0.1 via {}", address::BALANCER),
    );
    assert_eq!(
        stranger.enter(|| request_node_id(bridge)),
        Err(Failure::Reset)
    );
    assert_eq!(
        stranger.enter(|| request_node_id((address::BALANCER, 5000))),
        Err(Failure::Refused)
    );

    firewall::load(host, FIREWALL).unwrap();
    let open = || {
        [(host, localhost), (container, bridge)].map(|(client, service)| {
            client
                .enter(|| Connection::open(service, WAIT_TIMEOUT))
                .unwrap()
        })
    };
    let node = |session: &mut Connection| {
        session.request("GET", "/whoami", None).ok()?.json()["node"].as_u64()
    };
    let mut sessions = open();
    assert_eq!(sessions.each_mut().map(node), [Some(1); 2]);
    debian.run(&["systemctl", "restart", "lb"]);
    wait_for_service(&debian, "write");
    assert_eq!(sessions.each_mut().map(node), [Some(1); 2]);
    for output in [debian.run(&["lb", "status"]), check_host(&debian)] {
        assert!(!output.contains("warning"), "{output}");
    }

    site.set_role(1, ReportedRole::replica(1));
    assert!(wait_until(WAIT_TIMEOUT, || sessions.each_mut().map(node) == [None; 2]));
    let mut waiting = open();
    site.set_role(2, ReportedRole::leader(2));
    assert_eq!(waiting.each_mut().map(node), [Some(2); 2]);
}

/// An application that is not ordered after `lb.service`, and writes once more when it is stopped.
const APPLICATION: &str = r#"[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=true
ExecStop=bash -c 'sleep 2; exec 3<> /dev/tcp/127.0.0.1/5000; echo last write >&3; sleep 1'
"#;

#[test]
fn an_application_can_write_while_the_host_shuts_down() {
    privileged!();
    let mut site = Site::builder().start();
    let server = SocketAddr::new(site.lab.node_address(address::Family::V4, 1), 7000);
    let listener = site
        .lab
        .node(1)
        .enter(|| TcpListener::bind(server))
        .unwrap();
    listener.set_nonblocking(true).unwrap();
    let toml = format!(
        "pool.db.server = ['{server}']
        service.write = {{ listen = '127.0.0.1:5000', pool = 'db', route = 'any', mode = 'proxy' }}"
    );
    let debian = install(&mut site, &toml);
    fs::write(debian.path("/etc/systemd/system/app.service"), APPLICATION).unwrap();
    debian.run(&["systemctl", "start", "lb", "app"]);
    wait_for_service(&debian, "write");
    debian.try_run(&["systemctl", "poweroff"]);
    // The other connections are health checks.
    let has_arrived = wait_until(WAIT_TIMEOUT, || {
        let Ok((mut connection, _)) = listener.accept() else {
            return false;
        };
        connection.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let mut text = String::new();
        let _ = connection.read_to_string(&mut text);
        text == "last write\n"
    });
    assert!(has_arrived);
}

/// Starts a process of `debian` in another network namespace. It uses one connection until that fails.
fn start_container(site: &Site, debian: &Debian, name: &str) -> Process {
    let script = r#"mkdir "$0" && echo 0 > "$0/cgroup.procs" && exec 3<> "$1" && echo connected
        trap '' PIPE
        while printf 'GET /whoami HTTP/1.1\r\n\r\n' >&3; do sleep 0.2; done
        echo ended"#;
    let mut command = Command::new("nsenter");
    command.args([
        "--target",
        &debian.pid().to_string(),
        "--pid",
        "bash",
        "-c",
        script,
    ]);
    command.arg(debian.path("/sys/fs/cgroup/system.slice").join(name));
    command.arg(format!(
        "/dev/tcp/{}/{}",
        address::WRITE.ip(),
        address::WRITE.port()
    ));
    let log = site.lab.run_directory().join(name);
    let container = site.client().spawn(command, &log).unwrap();
    expect_output(&container, "connected", debian);
    container
}

fn count_proxied(debian: &Debian) -> u64 {
    let status: Status = serde_json::from_str(&debian.run(&["lb", "status", "--json"])).unwrap();
    status.proxied
}

fn expect_output(container: &Process, text: &str, debian: &Debian) {
    let has_printed = wait_until(WAIT_TIMEOUT, || container.output().contains(text));
    assert!(
        has_printed,
        "no {text}: {}\n{}",
        container.output(),
        debian.journal()
    );
}

#[test]
fn containers_use_the_proxy_until_the_drop_in_lets_the_units_reset_them() {
    privileged!();
    let mut site = Site::start(|it| {
        it.write_service = "drain_timeout = \"1s\"\nlocal_clients = \"connect\"".to_owned()
    });
    let toml = fs::read_to_string(site.balancer.configuration()).unwrap();
    let debian = install(&mut site, &format!("cgroup = \"/system.slice\"\n{toml}"));
    assert!(check_host(&debian).contains(DROP_IN));
    debian.run(&["systemctl", "start", "lb"]);
    wait_for_service(&debian, "kv-write");
    assert!(debian.run(&["lb", "status"]).contains(DROP_IN));
    let container = start_container(&site, &debian, "first");
    let pause = ["lb", "pause", "kv-write", "--drain", "--", "true"];
    assert_eq!(count_proxied(&debian), 1);
    debian.run(&pause);
    expect_output(&container, "ended", &debian);

    let drop_in = fs::read_to_string(debian.path(DROP_IN)).unwrap();
    for command in drop_in
        .lines()
        .filter_map(|line| line.strip_prefix("#     "))
    {
        debian.run(&["sh", "-c", command]);
    }
    wait_for_service(&debian, "kv-write");
    for output in [debian.run(&["lb", "status"]), check_host(&debian)] {
        assert!(!output.contains(DROP_IN), "{output}");
    }
    for (name, command) in [
        ("paused", &pause[..]),
        ("stopped", &["systemctl", "stop", "lb"]),
    ] {
        let container = start_container(&site, &debian, name);
        assert_eq!(count_proxied(&debian), 0);
        debian.run(command);
        expect_output(&container, "ended", &debian);
    }
}
