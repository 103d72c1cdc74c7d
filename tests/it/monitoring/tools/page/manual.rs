//! Tests the manual on the web port, and the links to it.

use lb_tests::{privilege, privileged};

use super::{LAYOUT_FITS, PAGE_URL, PageSite, SIZES};

/// JavaScript that is true if no key in the first column of a table is broken into lines.
const KEYS_ARE_WHOLE: &str = r"[...document.querySelectorAll('td:first-child code')]
    .filter((code) => /^[\w.]+$/.test(code.textContent))
    .every((code) => {
        const text = new Range();
        text.selectNodeContents(code);
        return text.getClientRects().length === 1;
    })";

#[test]
fn each_message_links_to_the_manual_which_fits_a_phone() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut site = PageSite::with_servers(1);
    site.balancer.lb(&["pause", "few"]).unwrap();
    site.wait_for_text("#concerns", "few is paused");
    site.wait_until(
        "[...document.querySelectorAll('#manual, #concerns a')]
            .every((link) => link.checkVisibility() && link.hash !== '')",
    );
    site.click("#concerns a[href*=pause]");
    site.wait_for_text(":target", "Pause a service");

    let [(width, height), _] = SIZES;
    site.browser.resize(width, height).unwrap();
    for (path, title) in [
        ("", ""),
        ("reference/configuration.md", "Configuration"),
        ("guides/monitoring.md", "Monitoring"),
        ("guides/performance.md", "Performance"),
    ] {
        site.browser
            .open(&format!("{PAGE_URL}manual/{path}"))
            .unwrap();
        site.wait_for_text("h1", title);
        site.wait_until("document.readyState === 'complete'");
        site.wait_until("document.title.startsWith(document.querySelector('h1').textContent)");
        site.wait_until("[...document.images].every((image) => image.naturalWidth > 0)");
        site.wait_until(KEYS_ARE_WHOLE);
        site.wait_until(LAYOUT_FITS);
    }
    assert!(site.number("document.images.length") > 0);
    assert_eq!(site.browser.take_errors(), [""; 0]);
}

#[test]
fn an_unknown_page_leads_to_the_manual_and_a_dead_agent_to_its_section() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut site = PageSite::with_servers(1);
    let url = format!("{PAGE_URL}manual/guides/nothing.md");
    site.browser.open(&url).unwrap();
    site.wait_for_text("h1", "No such page");
    site.click("h1 + p a");
    site.wait_until("location.pathname === '/manual/README.md'");

    site.browser.open(PAGE_URL).unwrap();
    site.wait_for_text("#excerpt", "journalctl");
    site.balancer.kill().unwrap();
    site.wait_for_text("#headline", "The agent does not answer.");
    site.wait_until("document.getElementById('manual').checkVisibility()");
    site.click("#manual");
    site.wait_until("document.querySelector('#excerpt p').checkVisibility()");
    site.browser.press_key("Enter").unwrap();
    site.wait_until("!document.getElementById('excerpt').open");
    site.balancer.start_process().unwrap();
    site.wait_for_text("#events", "has died");
}
