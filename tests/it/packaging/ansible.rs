//! The roles in `deploy/ansible`: the linter accepts them, and they install a working cluster on
//! three clean Debian systems.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, fs, thread};

use lb_tests::lab::{Cgroup, Lab, Spec, address};
use lb_tests::privilege::has_requirements;
use lb_tests::privileged;
use lb_tests::wait::{wait_for, wait_until};
use serde_json::json;

use super::debian::{Debian, debian_package, package_file};
use super::released::{LAST, built_file};
use crate::examples::patroni::{command_of, psql};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/ansible");
/// Installed by `cargo xtask test tools`.
const ANSIBLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/ansible");
const SSH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/it/packaging/ansible_ssh.sh");
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a program of Ansible on a copy of the sources in `home`, because Ansible writes caches.
/// Returns its output.
fn run_ansible(program: &str, home: &Path, arguments: &[&str]) -> String {
    let mut copy = Command::new("cp");
    assert!(
        copy.arg("-r")
            .arg(SOURCES)
            .arg(home)
            .status()
            .unwrap()
            .success()
    );
    let mut command = Command::new(format!("{ANSIBLE}/bin/{program}"));
    let path = format!("{ANSIBLE}/bin:{}", env::var("PATH").unwrap());
    command.env("PATH", path).env("PYTHONPATH", ANSIBLE);
    command.env("HOME", home).env("LC_ALL", "C.UTF-8");
    command.env("ANSIBLE_NOCOLOR", "1");
    command.current_dir(home.join("ansible")).args(arguments);
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{text}");
    text
}

/// Boots a Debian on each node, with what Ansible needs on a host: Python and a mirror.
fn boot_hosts(lab: &Lab, cgroup: &Cgroup) -> [Debian; 3] {
    package_file("mirror");
    let hosts = [1, 2, 3].map(|id| Debian::boot_on_node(lab, id, cgroup));
    thread::scope(|scope| {
        for host in &hosts {
            scope.spawn(|| {
                let source = "deb [trusted=yes] file:/mnt/mirror ./\n";
                fs::write(host.path("/etc/apt/sources.list"), source).unwrap();
                host.run(&["apt-get", "update"]);
                let install = ["apt-get", "install", "-y", "--no-install-recommends"];
                host.run(&[&install[..], &["python3", "python3-apt"]].concat());
            });
        }
    });
    hosts
}

/// Runs the playbook with the README's variables and `variables`. Returns the number of changes on
/// each host.
fn run_playbook(lab: &Lab, hosts: &[Debian; 3], variables: &str) -> Vec<u32> {
    let [n1, n2, n3] = hosts.each_ref().map(|host| host.pid().to_string());
    let settings = json!({
        "lb_package": package_file(&debian_package()),
        "lb_peers_key": "0123456789abcdef".repeat(4),
        "patroni_superuser_password": "change-me-1",
        "patroni_replication_password": "change: \"me\" #2",
        "pids": { "n1": n1, "n2": n2, "n3": n3 },
        "ansible_host": "{{ pids[inventory_hostname] }}",
        "ansible_ssh_executable": SSH,
        // sftp and scp would open connections of their own.
        "ansible_ssh_transfer_method": "piped",
        "ansible_pipelining": true,
        // The commands already run as root, and the clean Debian has no sudo.
        "ansible_become": false,
    });
    let settings = settings.to_string();
    let arguments = [
        "-i",
        "inventory.yml",
        "site.yml",
        "-e",
        &settings,
        "-e",
        variables,
    ];
    let output = run_ansible("ansible-playbook", lab.run_directory(), &arguments);
    println!("{output}");
    let (_, recap) = output.split_once("PLAY RECAP").unwrap();
    let words = recap.split_whitespace();
    let changes = words.filter_map(|word| word.strip_prefix("changed=")?.parse().ok());
    changes.collect()
}

/// Writes the template of `lb.toml` that came with the last release, and returns its path.
fn released_template(lab: &Lab) -> PathBuf {
    let object = format!("{LAST}:deploy/ansible/roles/lb/templates/lb.toml.j2");
    let mut git = Command::new("git");
    git.args(["-c", "safe.directory=*", "-C", SOURCES, "show", &object]);
    let output = git.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let path = lab.run_directory().join("released.toml.j2");
    fs::write(&path, output.stdout).unwrap();
    path
}

/// Waits until a client can write through `vip`, and checks that PostgreSQL sees its address.
fn expect_writes(lab: &Lab, hosts: &[Debian; 3], vip: [u8; 4]) {
    let statements = [
        "create table if not exists t ()",
        "select inet_client_addr()",
    ];
    let own_address = address::client(1).to_string();
    let mut last = None;
    let seen = wait_for(START_TIMEOUT, || {
        let answer = lab.client().enter(|| psql((vip, 5000).into(), &statements));
        let is_own = answer.as_ref().is_ok_and(|seen| seen.trim() == own_address);
        last = Some(answer);
        is_own.then_some(())
    });
    let journals = || hosts.iter().map(Debian::journal).collect::<String>();
    assert!(seen.is_some(), "{last:?}\n{}", journals());
}

/// Upgrades one host after the other. No connection may fail, and commands must reach both releases.
fn upgrade_under_load(lab: &Lab, hosts: &[Debian; 3]) {
    let write = (address::VIP, 5000).into();
    let mut session = command_of(&["psql"], write);
    let mut session = lab
        .client()
        .enter(|| session.stdin(Stdio::piped()).spawn())
        .unwrap();
    let mut input = session.stdin.take().unwrap();
    let upgrade = |host: &Debian| {
        fs::copy(package_file(&debian_package()), host.path("/var/lb.deb")).unwrap();
        let checksum = "cksum < /proc/$(systemctl show -P MainPID lb)/exe";
        let old_program = host.run(&["sh", "-c", checksum]);
        host.run(&["dpkg", "--force-confold", "--install", "/var/lb.deb"]);
        assert_ne!(host.run(&["sh", "-c", checksum]), old_program);
        assert!(host.run(&["lb", "state"]).contains("leader"));
        let expect_everywhere = |words: &str, count| {
            for other in hosts {
                let status = || other.run(&["lb", "status"]);
                assert!(
                    wait_until(START_TIMEOUT, || status().matches(words).count() == count),
                    "{}",
                    status()
                );
            }
        };
        expect_everywhere("would survive a failure", 2);
        host.run(&["lb", "pause", "read"]);
        expect_everywhere("read is paused", 1);
        hosts[2].run(&["lb", "resume", "read"]);
        expect_everywhere("read is paused", 0);
    };
    thread::scope(|scope| {
        let (upgrades, mut connections) = (scope.spawn(|| hosts.iter().for_each(upgrade)), 0);
        while !upgrades.is_finished() {
            lab.client()
                .enter(|| psql(write, &["insert into t default values"]))
                .unwrap();
            writeln!(input, "insert into t default values;").unwrap();
            connections += 1;
        }
        println!("{connections} connections during the upgrade");
    });
    drop(input);
    assert!(session.wait().unwrap().success());
}

/// Runs 80 busy processes for 20 s. The hosts share their CPUs, so each one has this load.
fn keep_vip_during_overload(hosts: &[Debian; 3]) {
    let states = |host: &Debian| host.run(&["journalctl", "-u", "keepalived", "-g", "Entering"]);
    let before = hosts.each_ref().map(states);
    let load = "for _ in $(seq 80); do timeout 20 sh -c 'while :; do :; done' & done; wait";
    hosts[0].run(&["sh", "-c", load]);
    assert_eq!(hosts.each_ref().map(states), before);
}

#[test]
fn playbook_installs_a_cluster_that_survives_an_upgrade_and_a_second_run_changes_nothing() {
    privileged!();
    if !has_requirements(&[&format!("{ANSIBLE}/bin/ansible-playbook"), "psql"]) {
        return;
    }
    let Some(released) = built_file(LAST, ".deb") else {
        return;
    };
    let cgroup = Cgroup::new().unwrap();
    let lab = Lab::new(&Spec::for_test(3)).unwrap();
    let hosts = boot_hosts(&lab, &cgroup);
    let variables = json!({
        "lb_package": released,
        "lb_template": released_template(&lab),
        // The later runs do not repeat this, as for a cluster from 0.5.0, where it was the default.
        "lb_delivery": "direct",
    });
    run_playbook(&lab, &hosts, &variables.to_string());
    expect_writes(&lab, &hosts, address::VIP.octets());
    upgrade_under_load(&lab, &hosts);
    run_playbook(&lab, &hosts, "{}");
    assert_eq!(run_playbook(&lab, &hosts, "{}"), [0; 3]);
    assert_eq!(hosts.each_ref().map(delivers_directly), [true; 3]);
    keep_vip_during_overload(&hosts);

    // A new VIP changes lb.toml and keepalived.conf, and each file notifies one handler.
    assert_eq!(run_playbook(&lab, &hosts, "lb_vip=10.87.0.101"), [4; 3]);
    expect_writes(&lab, &hosts, [10, 87, 0, 101]);

    // A new installation has no file yet.
    for host in &hosts {
        host.run(&["rm", "/etc/lb/lb.toml"]);
    }
    run_playbook(&lab, &hosts, "lb_vip=10.87.0.101");
    assert_eq!(hosts.each_ref().map(delivers_directly), [false; 3]);
    let write = || {
        psql(
            ([10, 87, 0, 101], 5000).into(),
            &["insert into t default values"],
        )
    };
    assert!(wait_until(START_TIMEOUT, || lab
        .client()
        .enter(write)
        .is_ok()));
}

fn delivers_directly(host: &Debian) -> bool {
    let settings = host.run(&["lb", "check", "--offline", "--print"]);
    settings.contains("delivery = \"direct\"")
}

mod tools {
    use super::*;

    #[test]
    fn lint_finds_nothing_with_its_strictest_profile() {
        if !has_requirements(&[&format!("{ANSIBLE}/bin/ansible-lint")]) {
            return;
        }
        let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join("ansible-lint");
        // The directory only exists after an earlier run.
        let _ = fs::remove_dir_all(&home);
        fs::create_dir_all(&home).unwrap();
        let arguments = ["--offline", "--strict", "--profile=production"];
        let arguments = [&arguments[..], &["--project-dir=.", "."]].concat();
        run_ansible("ansible-lint", &home, &arguments);
    }
}
