//! The route `leader` while no agent renews the lease.

use std::io::{ErrorKind, Read as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use aya::maps::{Array, Map, MapData};
use lb_common::tables::lease;
use lb_common::tables::variables::{Variables, lease_word};
use lb_tests::fake::ReportedRole;
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::wait::wait_until;
use rustix::process::Signal;

use crate::fixture::{Echo, Site, WAIT_TIMEOUT, test_each_hook_and_family};

/// Ends the lease, to save the wait. No agent must run.
fn end_lease(site: &Site) {
    let pins = site.balancer.pins().unwrap();
    let open = |name| Map::Array(MapData::from_pin(pins.join(name)).unwrap());
    let mut stored: Array<_, u64> = open("LEASE").try_into().unwrap();
    assert_ne!(stored.get(&lease::END, 0).unwrap(), 0);
    stored.set(lease::END, &1, 0).unwrap();
    let mut variables = Variables::try_from(open("VARIABLES")).unwrap();
    variables.set(lease_word(lease::END), 1).unwrap();
}

fn wait_for_refusal(site: &Site) {
    let is_refused = || matches!(site.connect(), Err(Failure::Refused));
    assert!(wait_until(WAIT_TIMEOUT, is_refused));
}

/// Sends a byte, and checks that neither its echo nor a RST comes.
fn assert_stalls(echo: &Echo) {
    let mut stream = echo.stream();
    stream.write_all(b"x").unwrap();
    let set_timeout = |time| echo.stream().set_read_timeout(Some(time)).unwrap();
    set_timeout(Duration::from_millis(500));
    let result = stream.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(result, Err(ErrorKind::WouldBlock));
    set_timeout(WAIT_TIMEOUT);
}

test_each_hook_and_family!(writes_stall_until_the_next_agent, |hook, family, _| {
    let mut site = Site::builder().hook(hook).family(family).start();
    let (mut writer, mut reader) = (site.connect().unwrap(), site.open_read().unwrap());
    site.balancer.kill().unwrap();
    writer.ping().unwrap();
    end_lease(&site);
    wait_for_refusal(&site);
    assert_stalls(&writer);
    reader.ping().unwrap();
    site.open_read().unwrap();

    site.balancer.start_process().unwrap();
    writer.stream().read_exact(&mut [0]).unwrap();
    site.connect().unwrap().ping().unwrap();
    site.balancer.expect_log("forwards again");
    site.wait_for_packets("no_agent", 1);
    site.wait_for_packets("stalled", 1);
});

#[test]
fn a_stalled_write_never_reaches_a_leader_that_was_replaced_meanwhile() {
    privileged!();
    let received = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&received);
    let builder = Site::builder().leader_serves(move |mut stream| {
        loop {
            stream.read_exact(&mut [0])?;
            counter.fetch_add(1, Ordering::SeqCst);
            stream.write_all(b"x")?;
        }
    });
    let mut site = builder.start();
    let mut writer = site.connect().unwrap();
    writer.ping().unwrap();
    site.balancer.kill().unwrap();
    end_lease(&site);
    wait_for_refusal(&site);
    assert_stalls(&writer);
    site.set_role(2, ReportedRole::leader(2));
    site.set_role(3, ReportedRole::replica(2));

    site.balancer.start_process().unwrap();
    let result = writer.stream().read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(result, Err(ErrorKind::ConnectionReset));
    site.wait_for_writer(Some(2));
    assert!(wait_until(WAIT_TIMEOUT, || site.connect().is_ok()));
    assert_eq!(received.load(Ordering::SeqCst), 1);
}

mod variants {
    use super::*;

    #[test]
    fn a_suspension_for_longer_than_the_lease_loses_no_connection() {
        privileged!();
        let mut site = Site::builder().start();
        let (mut busy, mut idle) = (site.connect().unwrap(), site.connect().unwrap());
        let mut reader = site.open_read().unwrap();
        site.balancer.signal(Signal::STOP).unwrap();
        let stopped = Instant::now();
        while stopped.elapsed() < lease::DURATION * 3 / 4 {
            busy.ping().unwrap();
            site.connect().unwrap().ping().unwrap();
            thread::sleep(Duration::from_secs(1));
        }
        wait_for_refusal(&site);
        assert_stalls(&busy);
        reader.ping().unwrap();
        thread::sleep(Duration::from_secs(5));

        site.balancer.signal(Signal::CONT).unwrap();
        busy.stream().read_exact(&mut [0]).unwrap();
        site.balancer.expect_log("forwards again");
        // The first sweeps and checks after the suspension must not end anything either.
        thread::sleep(Duration::from_secs(3));
        busy.ping().unwrap();
        idle.ping().unwrap();
        reader.ping().unwrap();
        site.connect().unwrap().ping().unwrap();
    }

    #[test]
    fn local_clients_only_lose_new_connections() {
        privileged!();
        let mut site = Site::builder()
            .local_clients_only()
            .start_with(|configuration| {
                configuration.write_service = r#"local_clients = "connect""#.to_owned();
            });
        let from = (site.family().unspecified(), 0).into();
        let (host, write) = (site.lab.balancer().clone(), site.family().write());
        let connect = || host.enter(|| Echo::connect(from, write));
        let mut writer = connect().unwrap();
        site.balancer.kill().unwrap();
        connect().unwrap().ping().unwrap();
        end_lease(&site);
        let is_refused = || matches!(connect(), Err(Failure::Refused));
        assert!(wait_until(WAIT_TIMEOUT, is_refused));
        writer.ping().unwrap();
        site.balancer.start_process().unwrap();
        assert!(wait_until(WAIT_TIMEOUT, || connect().is_ok()));
    }
}
