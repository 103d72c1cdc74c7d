//! Compares the columns of `lb stats --csv` with those of `show stat` from HAProxy.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};

use lb_tests::privilege::has_requirements;
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::{Site, WAIT_TIMEOUT};

/// A running HAProxy, killed when dropped.
struct Haproxy(Child);

impl Drop for Haproxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_columns_are_in_the_order_of_haproxy() {
    privileged!();
    if !has_requirements(&["haproxy"]) {
        return;
    }
    let site = Site::start(|_| {});
    let directory = site.lab.run_directory();
    let (file, socket) = (
        directory.join("haproxy.cfg"),
        directory.join("haproxy.sock"),
    );
    let configuration = format!(
        "global\n stats socket {}\ndefaults\n mode tcp\n timeout client 1s\n timeout connect 1s\n \
         timeout server 1s\nfrontend one\n bind {}\n default_backend two\nbackend two\n \
         server three 127.0.0.1:9\n",
        socket.display(),
        directory.join("haproxy.client").display(),
    );
    fs::write(&file, configuration).unwrap();
    let haproxy = Command::new("haproxy")
        .arg("-db")
        .arg("-f")
        .arg(&file)
        .spawn();
    let _haproxy = Haproxy(haproxy.unwrap());
    let mut theirs = String::new();
    let answers = wait_until(WAIT_TIMEOUT, || {
        let Ok(mut stream) = UnixStream::connect(&socket) else {
            return false;
        };
        theirs.clear();
        stream.write_all(b"show stat\n").is_ok()
            && stream.read_to_string(&mut theirs).is_ok()
            && theirs.starts_with("# pxname")
    });
    assert!(answers, "{theirs}");
    let ours = site.lb_output(&["stats", "--csv"]);
    let (theirs, ours) = (theirs.lines().next().unwrap(), ours.lines().next().unwrap());
    assert!(theirs.starts_with(ours), "\n{theirs}\n{ours}");
}
