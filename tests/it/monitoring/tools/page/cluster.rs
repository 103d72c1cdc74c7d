//! Tests what the page says about a cluster that has no leader, or does not list its members.

use std::fs;

use lb_tests::balancer::WRITE_SERVICE;
use lb_tests::browser::Browser;
use lb_tests::fake::ReportedRole;
use lb_tests::{privilege, privileged};

use super::{LAYOUT_FITS, PAGE_URL, SIZES};
use crate::fixture::{Site, WAIT_TIMEOUT};

/// A site with three fake nodes, and a browser that shows its page.
pub(super) struct ClusterPage {
    pub browser: Browser,
    pub site: Site,
}

impl ClusterPage {
    pub fn open(site: Site) -> Self {
        let mut browser = Browser::start(&site.lab, site.lab.balancer()).unwrap();
        browser.resize(1280, 900).unwrap();
        browser.open(PAGE_URL).unwrap();
        let mut page = Self { browser, site };
        page.expect("#link", "^live$");
        page
    }

    #[track_caller]
    pub fn wait_until(&mut self, expression: &str) {
        self.browser.wait_until(WAIT_TIMEOUT, expression).unwrap();
    }

    /// Waits until the first element of the selector is visible, and its text matches the regular
    /// expression. Each sequence of white space counts as one space.
    #[track_caller]
    pub fn expect(&mut self, selector: &str, pattern: &str) {
        self.wait_until(&format!(
            r"[document.querySelector({selector:?})].every((node) => node.checkVisibility()
                && new RegExp({pattern:?}).test(node.textContent.replace(/\s+/g, ' ').trim()))"
        ));
    }

    /// Checks the layout on a phone and on a wide screen, and that no script has failed.
    #[track_caller]
    pub fn expect_good_layout(&mut self) {
        for (width, height) in SIZES {
            self.browser.resize(width, height).unwrap();
            self.wait_until(LAYOUT_FITS);
        }
        assert_eq!(self.browser.take_errors(), [""; 0]);
    }

    /// Replaces a text in the configuration file, and reloads it.
    pub fn reload_with(&mut self, old: &str, new: &str) {
        let file = self.site.balancer.configuration();
        fs::write(file, fs::read_to_string(file).unwrap().replace(old, new)).unwrap();
        self.site.balancer.reload().unwrap();
    }
}

#[test]
fn a_connection_that_waits_in_vain_is_refused_in_the_row_the_chart_and_the_counters() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let site = Site::start(|it| it.write_service = "queue_timeout = '500ms'".to_owned());
    let mut page = ClusterPage::open(site);
    page.site.set_role(1, ReportedRole::none());
    page.site.wait_for_writer(None);
    assert!(page.site.connect().is_err());
    page.expect(
        ".services tbody tr:last-child [data-slot=queue]",
        "^queue so far: 1 refused$",
    );
    // The top of the chart is 0, and its bottom is 100.
    page.wait_until(
        r"/ \d\d?\./.test(document.querySelector('[data-series=refused]').getAttribute('d'))",
    );
    let stats = page.site.balancer.stats().unwrap();
    assert_eq!(stats.service(WRITE_SERVICE).refused, 1);
    page.expect_good_layout();
}

#[test]
fn a_member_list_that_keeps_failing_is_a_problem_until_it_ends() {
    const DISCOVER: &str = "discover = { path = '/members', address = '{/api}' }";
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut page = ClusterPage::open(Site::start(|it| it.pool = DISCOVER.to_owned()));
    page.expect("#headline", "^The members of kv cannot be listed: .*404");
    page.wait_until("!/solved/i.test(document.getElementById('summary').innerText)");
    page.reload_with(DISCOVER, "");
    page.expect("#headline", "^No problems");
    page.expect("#over", "^Last problem.*cannot be listed");
}

#[test]
fn a_lost_majority_is_named_once_and_explained_in_the_manual() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let role = "leader = '/primary', replica = '/replica', evidence = 'raft'";
    let mut page = ClusterPage::open(Site::start(|it| it.role = role));
    page.site.stop_server(1);
    page.site.stop_server(2);
    page.site.set_role(3, ReportedRole::none());
    // The last server has no role, so its checks fail, too.
    page.wait_until("document.querySelectorAll('.state[data-state=DOWN]').length === 3");
    page.expect("#headline", "no leader, and has lost its majority");
    page.wait_until("document.querySelectorAll('#concerns li').length === 0");
    page.wait_until("document.getElementById('manual').click() === undefined");
    page.expect(":target", "lost its majority");
}
