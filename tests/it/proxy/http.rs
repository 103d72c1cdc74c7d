//! The mode `http` beside the kernel program, behind the firewall, and in restarts. The tests without a
//! lab are in `lb-userspace/tests/proxy/http`.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::{fs, thread};

use lb_tests::http::Connection;
use lb_tests::lab::address::{Family, WRITE};
use lb_tests::privileged;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::wait_until;

use crate::examples::rest::{Client, Tls};
use crate::fixture::{Site, WAIT_TIMEOUT};

const HTTP: &str = "mode = \"http\"\nreads = \"replicas-first\"";

fn node_of(connection: &mut Connection, method: &str) -> u64 {
    let answer = connection.request(method, "/whoami", None).unwrap();
    answer.json()["node"].as_u64().unwrap()
}

#[test]
fn remote_and_local_clients_of_both_families_get_each_request_routed() {
    privileged!();
    for family in Family::BOTH {
        let site = Site::builder()
            .family(family)
            .start_with(|it| it.write_service = HTTP.to_owned());
        for namespace in [site.client(), site.lab.balancer()] {
            let mut client = namespace
                .enter(|| Connection::open(family.write(), WAIT_TIMEOUT))
                .unwrap();
            let readers = BTreeSet::from_iter((0..4).map(|_| node_of(&mut client, "GET")));
            assert_eq!((readers, node_of(&mut client, "POST")), ([2, 3].into(), 1));
        }
    }
}

#[test]
fn restarts_fail_no_request_and_close_no_connection() {
    privileged!();
    let mut site = Site::builder()
        .with_descriptor_store()
        .start_with(|it| it.write_service = HTTP.to_owned());
    let open = || {
        site.client()
            .enter(|| Connection::open(WRITE, WAIT_TIMEOUT))
            .unwrap()
    };
    let (mut idle, mut slow, busy) = (open(), open(), [("GET", open()), ("POST", open())]);
    assert_eq!(node_of(&mut idle, "POST"), 1);
    let short = SteadyLoad::start(site.client(), WRITE, 2);
    let (answers, stops) = (&AtomicU64::new(0), &AtomicBool::new(false));
    thread::scope(|scope| {
        for (method, mut client) in busy {
            scope.spawn(move || {
                while !stops.load(Relaxed) && answers.fetch_add(1, Relaxed) < 1_000_000 {
                    node_of(&mut client, method);
                }
            });
        }
        for _ in 0..3 {
            slow.send_bytes(b"POST /whoami HTTP/1.1\r\nHo").unwrap();
            assert!(site.balancer.terminate().unwrap().success());
            site.balancer.start_process().unwrap();
            slow.send_bytes(b"st: a\r\n\r\n").unwrap();
            assert_eq!(slow.receive().unwrap().json()["node"], 1);
            let before = answers.load(Relaxed);
            assert!(wait_until(WAIT_TIMEOUT, || answers.load(Relaxed) > before + 20));
        }
        stops.store(true, Relaxed);
    });
    assert_ne!(node_of(&mut idle, "GET"), 1);
    assert_eq!(short.stop().failures, BTreeMap::new());

    // The inherited clients have the keepalives of this mode, not the 60 s of layer 4.
    let mut ss = Command::new("ss");
    ss.args(["-Htno", "src", &WRITE.to_string()]);
    let sockets = String::from_utf8(site.lab.balancer().output(&mut ss).unwrap().stdout).unwrap();
    let timers = Vec::from_iter(sockets.split("keepalive,").skip(1));
    let is_late = |timer: &&str| {
        let (number, unit) = timer.split_at(timer.find(|it: char| !it.is_numeric()).unwrap());
        unit.starts_with("min") || unit.starts_with("sec") && number.parse::<u32>().unwrap() > 20
    };
    assert!(
        !timers.is_empty() && !timers.iter().any(is_late),
        "{sockets}"
    );
}

/// Gives the write service a new certificate, and returns how its clients verify that.
fn add_tls(site: &mut Site) -> Tls {
    let (own, file) = (
        rcgen::generate_simple_self_signed(["lb".to_owned()]).unwrap(),
        site.balancer.configuration(),
    );
    let pem = file.with_file_name("port.pem");
    fs::write(&pem, own.cert.pem() + &own.signing_key.serialize_pem()).unwrap();
    let keys = format!("{HTTP}\ntls.certificate = {pem:?}");
    fs::write(file, fs::read_to_string(file).unwrap().replace(HTTP, &keys)).unwrap();
    site.balancer.reload().unwrap();
    Tls::new(&pem, "lb").unwrap()
}

#[test]
fn restarts_fail_no_write_of_remote_and_local_clients_with_tls() {
    privileged!();
    let mut site = Site::builder()
        .with_descriptor_store()
        .start_with(|it| it.write_service = HTTP.to_owned());
    let (tls, stops) = (&add_tls(&mut site), &AtomicBool::new(false));
    let hosts = [site.client(), site.lab.balancer()].map(|it| (it.clone(), AtomicU64::new(0)));
    let write_until_the_stop = |answers: &AtomicU64| {
        let open = || Client::open(WRITE.into(), Some(tls), "", WAIT_TIMEOUT).unwrap();
        let mut client = open();
        while !stops.load(Relaxed) && answers.fetch_add(1, Relaxed) < 1_000_000 {
            assert_eq!(client.put("/whoami", &1.into()).unwrap()["node"], 1);
            if client.header("connection") == Some("close") {
                client = open();
            }
        }
    };
    let goes_on = |(_, answers): &(_, AtomicU64)| {
        let before = answers.load(Relaxed);
        wait_until(WAIT_TIMEOUT, || answers.load(Relaxed) > before + 20)
    };
    thread::scope(|scope| {
        for (host, answers) in &hosts {
            scope.spawn(|| host.enter(|| write_until_the_stop(answers)));
        }
        let mut restart = || {
            site.balancer.terminate().is_ok_and(|it| it.success())
                && site.balancer.start_process().is_ok()
        };
        let has_passed =
            hosts.iter().all(goes_on) && (0..3).all(|_| restart() && hosts.iter().all(goes_on));
        stops.store(true, Relaxed);
        assert!(has_passed);
    });
}
