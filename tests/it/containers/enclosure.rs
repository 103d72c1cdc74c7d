//! The enclosure of the other tests cannot change the machine, and leaves nothing behind.

use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use lb_tests::containers::{Enclosure, Image, MachineState, TIMEOUT, has_programs};
use lb_tests::lab::{address, clean_up, environment};
use lb_tests::privileged;
use lb_tests::wait::{pause, wait_until};

/// Is set in the child process of the test with this name.
const CHILD_VARIABLE: &str = "LB_ENCLOSURE_TO_BE_KILLED";
const KILL_TEST: &str = "containers::enclosure::a_killed_test_leaves_nothing_behind";

/// Returns the paths that exist as long as the enclosure does.
fn traces(enclosure: &Enclosure) -> Vec<PathBuf> {
    let cgroup = enclosure.cgroup().open().unwrap();
    let descriptor = std::os::fd::AsRawFd::as_raw_fd(&cgroup);
    vec![
        enclosure.path("/"),
        fs::read_link(format!("/proc/self/fd/{descriptor}")).unwrap(),
        enclosure.network().path(),
        enclosure.lab().data_directory().to_owned(),
    ]
}

#[test]
fn containers_run_without_access_to_the_machine() {
    privileged!();
    if !has_programs() {
        return;
    }
    let before = MachineState::read().unwrap();
    let enclosure = Enclosure::start().unwrap();
    for kind in ["net", "mnt", "pid", "uts", "ipc", "cgroup"] {
        let inside = enclosure.run(&format!("readlink /proc/self/ns/{kind}"));
        let outside = fs::read_link(format!("/proc/self/ns/{kind}")).unwrap();
        assert_ne!(Path::new(inside.trim()), outside);
    }
    let writable =
        "find /proc/sys -path /proc/sys/net -prune -o -fstype proc -type f -writable -print";
    assert_eq!(enclosure.run(writable), "");
    enclosure.run("test ! -w /usr -a ! -w /repo -a ! -w /sys/kernel");
    let root_cgroup = fs::metadata(enclosure.path("/sys/fs/cgroup")).unwrap();
    let own_cgroup = enclosure.cgroup().open().unwrap().metadata().unwrap();
    assert_eq!(root_cgroup.ino(), own_cgroup.ino());
    let gateway = enclosure.lab().client();
    let routes = gateway.enter(|| Command::new("ip").arg("route").output().unwrap());
    let routes = String::from_utf8(routes.stdout).unwrap();
    assert!(!routes.contains("via"), "{routes}");

    let image = Image::new(&enclosure).program("curl");
    let image = image.build("curl:local", &["curl", "--version"]);
    enclosure.start_daemon("dockerd", "dockerd --oom-score-adjust 0");
    enclosure.wait_for("docker info");
    enclosure.run(&format!("docker compose version && docker load -i {image}"));
    assert!(enclosure.run("docker run curl:local").starts_with("curl "));
    enclosure.run("docker run -d -p 80:80 curl:local httpd -f -h /etc");
    let url = format!("http://{}/passwd", address::BALANCER);
    let mut curl = Command::new("bash");
    environment::isolate(&mut curl);
    curl.args(["-c", &format!("exec 3<> /dev/tcp/{}/80", address::BALANCER)]);
    assert!(wait_until(TIMEOUT, || gateway
        .enter(|| curl.status().unwrap().success())));
    assert!(
        enclosure
            .wait_for(&format!("curl -fsS {url}"))
            .starts_with("root:")
    );
    assert_eq!(MachineState::read().unwrap(), before);

    let traces = traces(&enclosure);
    drop(enclosure);
    assert_eq!(traces.iter().find(|path| path.exists()), None);
}

#[test]
fn a_killed_test_leaves_nothing_behind() {
    privileged!();
    if !has_programs() {
        return;
    }
    if env::var_os(CHILD_VARIABLE).is_some() {
        let enclosure = Enclosure::start().unwrap();
        enclosure.start_daemon("containerd", "containerd");
        enclosure.wait_for("ctr version");
        eprintln!("{}", serde_json::json!(traces(&enclosure)));
        return pause(TIMEOUT);
    }
    // Two enclosures can run at the same time.
    let survivor = Enclosure::start().unwrap();
    let mut child = Command::new(env::current_exe().unwrap());
    child.args([KILL_TEST, "--exact", "--nocapture"]);
    child.env(CHILD_VARIABLE, "1").stdout(Stdio::null());
    let mut child = child.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let line = lines.next();
    child.kill().unwrap();
    child.wait().unwrap();
    let traces: Vec<PathBuf> = serde_json::from_str(&line.unwrap().unwrap()).unwrap();

    // The processes end without any help.
    assert!(wait_until(TIMEOUT, || !traces[0].exists()));
    let is_clean = || clean_up().is_ok() && !traces.iter().any(|path| path.exists());
    assert!(wait_until(TIMEOUT, is_clean), "{traces:?}");
    survivor.run("true");
}
