//! Tests the dialog that changes a server.

use lb_tests::{privilege, privileged};

use super::{OTHER_TOKEN, PAGE_URL, PageSite, TOKEN};

/// The state of the first server, which is `good`.
const STATE: &str = ".servers tbody .state";
const IS_CLOSED: &str = "!document.getElementById('question').open";

impl PageSite {
    /// Opens the dialog for a change of the first server.
    fn ask(&mut self, change: &str) {
        if self.text(".why").is_empty() {
            self.click(".servers tbody button");
        }
        self.click(&format!("[data-change={change}]"));
    }

    /// Replaces the text in the field that has the focus, and presses Enter.
    fn enter(&mut self, text: &str) {
        let browser = &mut self.browser;
        browser.evaluate("document.activeElement.select()").unwrap();
        browser.type_text(text).unwrap();
        browser.press_key("Enter").unwrap();
    }
}

#[test]
fn enter_confirms_a_change_and_a_wrong_token_is_asked_for_again() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut site = PageSite::with_servers(1);
    site.ask("drain");
    site.enter(OTHER_TOKEN);
    site.wait_for_text("#refusal", "wrong token");
    site.enter(&format!("{TOKEN}\u{200b}"));
    site.wait_for_text(
        "#refusal",
        "wrong token. It has a space, or a special or invisible",
    );
    site.enter(TOKEN);
    site.wait_for_text(STATE, "DRAIN");
    site.wait_until(IS_CLOSED);

    site.ask("ready");
    site.browser.press_key("Enter").unwrap();
    site.wait_for_text(STATE, "UP");
    site.wait_until(IS_CLOSED);
    site.ask("maint");
    site.click("#no");
    site.wait_until(IS_CLOSED);

    site.ask("weight");
    site.enter("5");
    site.wait_for_text("#concerns", "few/good has an override: weight 5.");
    site.wait_until(IS_CLOSED);
    site.ask("weight");
    site.wait_for_text("#weight small", "1 restores");
    site.enter("1");
    site.wait_until(IS_CLOSED);
    assert_eq!(site.balancer.lb(&["clear"]).unwrap(), "nothing to clear\n");
}

#[test]
fn the_keyboard_cancels_a_change_and_a_held_key_confirms_none() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut site = PageSite::with_servers(1);
    site.ask("ready");
    site.enter(TOKEN);
    site.wait_until(IS_CLOSED);
    for change in ["drain", "maint", "weight"] {
        let button = format!("document.querySelector('[data-change={change}]')");
        site.browser.evaluate(&format!("{button}.focus()")).unwrap();
        site.browser.hold_key("Enter", 3).unwrap();
        site.wait_until(&format!(
            "!({IS_CLOSED}) && !document.getElementById('yes').disabled"
        ));
        site.browser.press_key("Escape").unwrap();
        site.wait_until(&format!(
            "{IS_CLOSED} && document.activeElement === {button}"
        ));
    }
    assert_eq!(site.balancer.lb(&["clear"]).unwrap(), "nothing to clear\n");

    // After an error, Enter tries again.
    site.balancer.kill().unwrap();
    site.ask("drain");
    site.browser.press_key("Enter").unwrap();
    site.wait_for_text("#refusal", "did not answer");
    site.balancer.start_process().unwrap();
    site.wait_for_text("#link", "live");
    site.browser.press_key("Enter").unwrap();
    site.wait_for_text(STATE, "DRAIN");
}

#[test]
fn eight_tabs_show_a_change_and_none_delays_it() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut site = PageSite::with_servers(1);
    let mut earlier_tabs = Vec::new();
    for _ in 1..8 {
        earlier_tabs.push(site.browser.add_tab().unwrap());
        site.browser.open(PAGE_URL).unwrap();
        site.wait_for_text(STATE, "UP");
    }
    site.ask("drain");
    site.enter(TOKEN);
    site.wait_for_text(STATE, "DRAIN");
    // Each closed tab may have had the shared connection.
    for (index, tab) in earlier_tabs.into_iter().rev().enumerate() {
        site.browser.close_tab(tab).unwrap();
        let (state, shown) = [("maint", "MAINT"), ("drain", "DRAIN")][index % 2];
        site.balancer
            .lb(&["set", "few/good", "state", state])
            .unwrap();
        site.wait_for_text(STATE, shown);
    }
}

#[test]
fn cancel_drops_a_change_that_the_browser_has_not_sent() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut site = PageSite::with_servers(1);
    // Together with the page's own connection, these use up those of the browser.
    let occupy = "window.streams = [1, 2, 3, 4, 5].map((n) => new EventSource(`live?${n}`)); 0";
    site.browser.evaluate(occupy).unwrap();
    site.wait_until("streams.every((stream) => stream.readyState === EventSource.OPEN)");
    site.ask("drain");
    site.enter(TOKEN);
    site.wait_for_text("#refusal", "has not answered yet");
    site.click("#no");
    site.wait_until("!document.getElementById('yes').disabled");
    let release = "streams.forEach((stream) => stream.close()); fetch('healthz').then(() => 0)";
    site.browser.evaluate(release).unwrap();
    assert_eq!(site.balancer.lb(&["clear"]).unwrap(), "nothing to clear\n");
}
