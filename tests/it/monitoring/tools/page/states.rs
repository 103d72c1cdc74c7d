//! Tests what the page shows of little traffic, a paused service and a dead agent.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use lb_tests::lab::address;
use lb_tests::{privilege, privileged};

use super::{LAYOUT_FITS, PageSite, SIZES};

#[test]
fn a_few_connections_leave_a_trace_and_a_paused_service_is_a_problem() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut site = PageSite::with_servers(1);
    for _ in 0..6 {
        let client = site.lab.client();
        let mut stream = client.enter(|| TcpStream::connect((address::VIP, 1)).unwrap());
        stream.write_all(b"x").unwrap();
        stream.read_exact(&mut [0]).unwrap();
    }
    for place in ["figure", ".services", ".servers"] {
        site.wait_for_text(&format!("{place} [data-slot=connections]"), "6");
    }
    site.wait_for_text("figure [data-slot=opened]", "0/s");
    assert_ne!(site.text("figure [data-slot=bytes]"), "0 B");
    let low_rate = "import('./page/text.js').then(({ rate }) => rate(1 / 3))";
    assert_eq!(site.browser.evaluate(low_rate).unwrap(), "0.33/s");

    site.click("#wrong");
    let pool = "document.querySelector('[aria-label=\"Pool few\"]')";
    site.wait_until(&format!("{pool}.hidden"));
    site.balancer.lb(&["pause", "few"]).unwrap();
    site.wait_until(&format!(
        "{pool}.querySelector('.services .state').checkVisibility()"
    ));
    site.wait_for_text(".services .state", "is paused");
    site.balancer.lb(&["resume", "few"]).unwrap();
    site.wait_until(&format!("{pool}.hidden"));
}

#[test]
fn without_a_kernel_program_the_page_says_that_a_dead_agent_serves_no_clients() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut site = PageSite::with_keys("hook = 'none'", 1);
    site.balancer.kill().unwrap();
    site.wait_for_text("#advice", "hangs, clients are not served");
    assert!(!site.text("#advice").contains("kernel"));
    site.wait_until(
        "[...document.querySelectorAll('.state')].every((state) =>
            getComputedStyle(state).color === getComputedStyle(document.querySelector('footer')).color)",
    );
    for (width, height) in SIZES {
        site.browser.resize(width, height).unwrap();
        site.wait_until(LAYOUT_FITS);
    }
}
