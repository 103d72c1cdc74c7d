//! Tests the web page in a browser.

mod changes;
mod cluster;
mod manual;
mod requests;
mod states;

use std::fmt::Write as _;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use lb_tests::balancer::Balancer;
use lb_tests::browser::Browser;
use lb_tests::deployment::Deployment;
use lb_tests::fake::{ReportedRole, Server, echo};
use lb_tests::http::Connection;
use lb_tests::lab::{Lab, NIC, Spec, address};
use lb_tests::wait::wait_until;
use lb_tests::{privilege, privileged};

use crate::fixture::{Site, WAIT_TIMEOUT};

const PAGE_URL: &str = "http://127.0.0.1:8404/";
const WEB_ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 8404);
/// Window sizes: a phone and a desktop screen.
const SIZES: [(u32, u32); 2] = [(360, 780), (1280, 900)];

/// JavaScript that is true if the page needs no horizontal scrolling and no server's state overlaps
/// the next column.
const LAYOUT_FITS: &str = "document.documentElement.scrollWidth <= document.documentElement.clientWidth \
    && [...document.querySelectorAll('.state')].every((state) => \
        state.getBoundingClientRect().right <= state.closest('td').getBoundingClientRect().right)";

#[test]
fn the_page_shows_a_new_leader_and_a_lost_agent() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut deployment = Deployment::start(&Spec::for_test(3).steady_cluster()).unwrap();
    let mut browser = Browser::start(&deployment.lab, deployment.lab.balancer()).unwrap();
    for (width, height) in SIZES {
        browser.resize(width, height).unwrap();
        browser.open(PAGE_URL).unwrap();
        let shows_no_problems =
            "document.getElementById('headline').textContent === 'No problems.'";
        browser.wait_until(WAIT_TIMEOUT, shows_no_problems).unwrap();
        browser.wait_until(WAIT_TIMEOUT, LAYOUT_FITS).unwrap();
    }
    let mut lags = Vec::new();
    for _ in 0..3 {
        lags.push(fail_over(&mut deployment, &mut browser));
    }
    println!("the page showed the new leader {lags:?} after `lb status`");
    // A resolved problem remains visible for some time.
    let shows_solved_problem = "document.getElementById('headline').textContent === 'No problems.' \
        && /^Last problem, reported (just now|\\d+ min ago): (pool|server) kv/.test(document.getElementById('over').innerText)";
    browser
        .wait_until(WAIT_TIMEOUT, shows_solved_problem)
        .unwrap();
    let events = browser.text("#events").unwrap();
    assert!(events.contains(" has no server"), "{events}");
    assert!(!events.contains("no-target"), "{events}");
    assert_eq!(browser.take_errors(), [""; 0]);

    deployment.balancer.kill().unwrap();
    let shows_no_answer =
        "document.getElementById('headline').textContent === 'The agent does not answer.'";
    browser.wait_until(WAIT_TIMEOUT, shows_no_answer).unwrap();
    let advice = browser.text("#advice").unwrap();
    assert!(advice.contains("has stopped, hangs, or"), "{advice}");
    assert!(advice.contains("the kernel still forwards"), "{advice}");
    deployment.balancer.start_process().unwrap();
    let is_live = "document.getElementById('link').textContent === 'live'";
    browser.wait_until(WAIT_TIMEOUT, is_live).unwrap();
    browser
        .wait_until(WAIT_TIMEOUT, &format!("!({shows_no_answer})"))
        .unwrap();
}

/// Kills the leader and starts it again after another leader has been elected. Returns how much
/// later than `lb status` the page shows the new leader.
fn fail_over(deployment: &mut Deployment, browser: &mut Browser) -> Duration {
    let old = deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    let old_name = format!("n{old}");
    browser
        .wait_until(
            WAIT_TIMEOUT,
            &format!("{LEADER_TEXT} === '{old_name} leads'"),
        )
        .unwrap();
    deployment.cluster.kill(old).unwrap();
    let (mut in_status_at, mut on_page_at) = (None, None);
    let both_show_leader = wait_until(WAIT_TIMEOUT, || {
        if in_status_at.is_none() {
            let status = deployment.balancer.status().unwrap();
            let leader = status.pools[0].leader.as_ref();
            in_status_at = leader
                .filter(|name| **name != old_name)
                .map(|_| Instant::now());
        }
        let leader = browser.evaluate(LEADER_TEXT).unwrap();
        let leader = leader.as_str().unwrap_or_default();
        if on_page_at.is_none() && leader.starts_with('n') && leader != format!("{old_name} leads")
        {
            on_page_at = Some(Instant::now());
        }
        in_status_at.is_some() && on_page_at.is_some()
    });
    assert!(
        both_show_leader,
        "lb status: {in_status_at:?}, page: {on_page_at:?}"
    );
    deployment.cluster.start_node(old).unwrap();
    on_page_at
        .unwrap()
        .saturating_duration_since(in_status_at.unwrap())
}

const LEADER_TEXT: &str = "document.querySelector('.leader strong').textContent";

const TOKEN: &str = "7d1c0fb2a3f64c1c9d7f2a55";
const OTHER_TOKEN: &str = "0b8e5b1e6c9a4d7f8a21c3d4";
const SERVERS: usize = 1000;
const ECHO_PORT: u16 = 7000;
const MALICIOUS_PORT: u16 = 7001;
/// The response of a malicious server: HTML, an escape sequence and control characters.
const MALICIOUS_RESPONSE: &str =
    "<img src=x onerror=\"document.title='owned'\">\u{1b}[31m\u{7}\r\n";

/// Returns a configuration with three pools: one with a healthy server, one with the malicious
/// server, and one with `servers` servers that are down.
fn configuration(token_file: &str, servers: usize) -> String {
    let node = address::node(1);
    let mut many = String::new();
    for number in 1..=servers {
        let port = 20_000 + number;
        let _ = writeln!(
            many,
            "  {{ name = \"s{number:04}\", address = \"{node}:{port}\" }},"
        );
    }
    let vip = address::VIP;
    format!(
        r#"interface = "{NIC}"
[web]
token_file = "{token_file}"
[pool.few]
check = {{ type = "tcp", interval = "200ms", rise = 1, fall = 1 }}
server = [{{ name = "good", address = "{node}:{ECHO_PORT}" }}]
[pool.odd]
check = {{ type = "tcp", interval = "200ms", fall = 1, send = "PING\r\n", expect = "PONG" }}
server = [{{ name = "odd", address = "{node}:{MALICIOUS_PORT}" }}]
[pool.many]
check = {{ type = "tcp" }}
server = [
{many}]
[service.few]
listen = "{vip}:1"
pool = "few"
route = "any"
[service.odd]
listen = "{vip}:2"
pool = "odd"
route = "any"
[service.many]
listen = "{vip}:3"
pool = "many"
route = "any"
"#
    )
}

/// A lab with an agent that uses [`configuration`], and a browser that shows its page.
struct PageSite {
    browser: Browser,
    balancer: Balancer,
    token_file: std::path::PathBuf,
    _servers: [Server; 2],
    lab: Lab,
}

impl PageSite {
    fn start() -> Self {
        Self::with_servers(SERVERS)
    }

    fn with_servers(servers: usize) -> Self {
        Self::with_keys("", servers)
    }

    /// `top` has further top-level keys.
    fn with_keys(top: &str, servers: usize) -> Self {
        let lab = Lab::new(&Spec::for_test(1)).unwrap();
        let at = |port| SocketAddr::from((address::node(1), port));
        let respond_maliciously = |mut stream: TcpStream| {
            stream.read_exact(&mut [0; 6])?;
            stream.write_all(MALICIOUS_RESPONSE.as_bytes())
        };
        let running_servers = [
            Server::start(lab.node(1), at(ECHO_PORT), echo).unwrap(),
            Server::start(lab.node(1), at(MALICIOUS_PORT), respond_maliciously).unwrap(),
        ];
        let token_file = lab.run_directory().join("token");
        fs::write(&token_file, TOKEN).unwrap();
        let toml = format!("{top}\n") + &configuration(token_file.to_str().unwrap(), servers);
        let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
        balancer.start_process().unwrap();
        let should_be_down = |name: &str| name != "good";
        balancer
            .wait_for_status("waiting for all checks", WAIT_TIMEOUT, |status| {
                let mut servers = status.pools.iter().flat_map(|pool| &pool.servers);
                servers.all(|server| server.has_failed() == should_be_down(&server.name))
                    && !status.targets("few").is_empty()
            })
            .unwrap();
        let mut browser = Browser::start(&lab, lab.balancer()).unwrap();
        browser.resize(1280, 900).unwrap();
        browser.open(PAGE_URL).unwrap();
        let server_count = servers + 2;
        let shows_all_servers =
            format!("parseInt({FOUND_TEXT}.replace(',', '')) === {server_count}");
        browser
            .wait_until(WAIT_TIMEOUT, &shows_all_servers)
            .unwrap();
        Self {
            browser,
            balancer,
            token_file,
            _servers: running_servers,
            lab,
        }
    }

    /// Enters text in the page's search field.
    fn search(&mut self, text: &str) {
        let script = format!(
            "(() => {{ const search = document.getElementById('search'); search.value = '{text}'; \
             search.dispatchEvent(new Event('input')); }})()"
        );
        self.browser.evaluate(&script).unwrap();
    }

    fn text(&mut self, selector: &str) -> String {
        self.browser.text(selector).unwrap()
    }

    #[track_caller]
    fn wait_until(&mut self, expression: &str) {
        self.browser.wait_until(WAIT_TIMEOUT, expression).unwrap();
    }

    /// Waits until the first element that matches the selector contains `text`.
    #[track_caller]
    fn wait_for_text(&mut self, selector: &str, text: &str) {
        self.wait_until(&format!(
            "document.querySelector({selector:?}).textContent.includes({text:?})"
        ));
    }

    fn click(&mut self, selector: &str) {
        let script = format!("document.querySelector({selector:?}).click()");
        self.browser.evaluate(&script).unwrap();
    }

    fn number(&mut self, expression: &str) -> u64 {
        self.browser.evaluate(expression).unwrap().as_u64().unwrap()
    }

    /// Sends a request to drain a server and returns the status of the response.
    fn post(&self, headers: &str) -> u16 {
        let body = r#"{"change":"state","pool":"many","server":"s0001","state":"drain"}"#;
        let request = format!(
            "POST /v1/overrides HTTP/1.1\r\n{headers}content-length: {}\r\n\r\n{body}",
            body.len()
        );
        let answer = self.lab.balancer().enter(|| {
            let mut connection = Connection::open(WEB_ADDRESS, WAIT_TIMEOUT)?;
            connection.send_bytes(request.as_bytes())?;
            connection.receive()
        });
        answer.unwrap().status
    }
}

const FOUND_TEXT: &str = "document.getElementById('found').textContent";
const ROW_COUNT: &str = "document.querySelectorAll('.servers tbody').length";

#[test]
fn a_thousand_servers_can_be_searched_and_their_output_is_escaped() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut page_site = PageSite::start();
    assert!(
        page_site.number(ROW_COUNT) < 100,
        "too many rows outside of the window"
    );
    page_site.search("s0777");
    assert_eq!(page_site.text("#found"), "1 of 1,002 servers");
    assert_eq!(page_site.number(ROW_COUNT), 1);
    assert_eq!(page_site.text(".servers tbody button"), "s0777");
    // Only the service `odd` has port 2.
    page_site.search(&format!("{}:2", address::VIP));
    assert_eq!(page_site.text("#found"), "0 of 1,002 servers");
    let services = "[...document.querySelectorAll('.services [data-slot=name]')] \
        .filter((name) => name.checkVisibility()).map((name) => name.textContent).join()";
    page_site.wait_until(&format!("{services} === 'odd'"));
    page_site.search(&format!("{}:1", address::VIP));
    assert_eq!(page_site.text(".servers tbody button"), "good");
    page_site.wait_until(&format!("{services} === 'few'"));
    page_site.search("");
    page_site
        .browser
        .evaluate("document.getElementById('wrong').click()")
        .unwrap();
    assert_eq!(page_site.text("#found"), "1,001 of 1,002 servers");

    page_site.search("odd");
    let last_check = page_site.text(".servers tbody .last");
    assert!(last_check.contains("<img src=x onerror="), "{last_check}");
    // The text was not interpreted as HTML, and its control characters were removed.
    assert_eq!(page_site.number("document.images.length"), 0);
    let has_no_control_characters =
        r"!/[\p{Cc}\p{Cf}]/u.test(document.body.textContent.replaceAll('\n', ''))";
    page_site
        .browser
        .wait_until(WAIT_TIMEOUT, has_no_control_characters)
        .unwrap();
    let is_title_changed = "document.title.includes('owned')";
    assert_eq!(page_site.browser.evaluate(is_title_changed).unwrap(), false);
    page_site
        .browser
        .wait_until(WAIT_TIMEOUT, LAYOUT_FITS)
        .unwrap();

    // While nothing happens, the page must hardly change its DOM.
    page_site.search("");
    let count_changes = "new Promise((done) => { let written = 0; \
        const observer = new MutationObserver((records) => { written += records.length; }); \
        observer.observe(document.body, { subtree: true, childList: true, characterData: true }); \
        setTimeout(() => done(written), 3000); })";
    let dom_changes = page_site.number(count_changes);
    assert!(dom_changes < 100, "{dom_changes} DOM changes in 3 s");
    assert_eq!(page_site.browser.take_errors(), [""; 0]);
}

#[test]
fn a_page_that_is_opened_later_shows_the_same_state() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut page_site = PageSite::with_servers(1);
    // An idle client causes no updates, so the page must get it from the initial state.
    let client = page_site.lab.client();
    let _open = client.enter(|| TcpStream::connect((address::VIP, 1)).unwrap());
    let shows_open_connection = "document.querySelector('.servers [data-slot=open]').textContent === '1' \
        && document.querySelector('.services [data-slot=open]').textContent === '1'";
    let shows_idle_connection = format!(
        "{shows_open_connection} && document.querySelector('.servers [data-slot=opened]').textContent === '0'"
    );
    page_site
        .browser
        .wait_until(WAIT_TIMEOUT, &shows_idle_connection)
        .unwrap();
    page_site
        .browser
        .evaluate("document.body.dataset.old = true")
        .unwrap();
    page_site.browser.open(PAGE_URL).unwrap();
    let is_reloaded = format!("!document.body.dataset.old && {shows_open_connection}");
    page_site
        .browser
        .wait_until(WAIT_TIMEOUT, &is_reloaded)
        .unwrap();
    // The charts can also show the last day.
    let select = "(() => { const span = document.querySelector('.span'); span.value = '86400'; \
        span.dispatchEvent(new Event('change')); })()";
    page_site.browser.evaluate(select).unwrap();
    let first_point =
        "document.querySelector('[data-series=opened]').getAttribute('d').slice(0, 4)";
    let is_recent = format!("{first_point} === 'M299' || {first_point} === 'M300'");
    page_site
        .browser
        .wait_until(WAIT_TIMEOUT, &is_recent)
        .unwrap();
    let has_history =
        "fetch('history').then((answer) => answer.json()).then((all) => all.length > 0)";
    assert_eq!(page_site.browser.evaluate(has_history).unwrap(), true);

    page_site
        .browser
        .evaluate("document.querySelector('#clients summary').click()")
        .unwrap();
    let client = format!(
        "document.querySelector('#clients li')?.textContent === '{}: 1 connection'",
        address::client(1)
    );
    page_site.browser.wait_until(WAIT_TIMEOUT, &client).unwrap();

    // The page adds one point per second. Any additional points must be from the time before the
    // page was loaded.
    for line in ["[data-series=opened]", ".services path"] {
        let has_earlier_points = format!(
            "document.querySelector('{line}').getAttribute('d').split(/[ML]/).length \
             > performance.now() / 1000 + 3"
        );
        page_site
            .browser
            .wait_until(WAIT_TIMEOUT, &has_earlier_points)
            .unwrap();
    }
}

#[test]
fn the_chart_only_marks_a_change_to_another_leader_and_the_event_list_scrolls() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let site = Site::start(|_| {});
    let mut browser = Browser::start(&site.lab, site.lab.balancer()).unwrap();
    browser.resize(1280, 900).unwrap();
    browser.open(PAGE_URL).unwrap();
    let mut elect_and_count_marks = |node: usize, term| {
        for id in 1..=3 {
            site.set_role(id, ReportedRole::none());
        }
        let leaderless = format!("{LEADER_TEXT} === 'no leader'");
        browser.wait_until(WAIT_TIMEOUT, &leaderless).unwrap();
        site.set_role(node, ReportedRole::leader(term));
        let leads = format!("{LEADER_TEXT} === 'n{node} leads'");
        browser.wait_until(WAIT_TIMEOUT, &leads).unwrap();
        let marks = "document.querySelector('.marks').getAttribute('d').split('M').length - 1";
        browser.evaluate(marks).unwrap()
    };
    assert_eq!(
        elect_and_count_marks(1, 1),
        0,
        "n1 was already the leader, so this is no leader change"
    );
    assert_eq!(elect_and_count_marks(2, 2), 1);
    assert_eq!(elect_and_count_marks(2, 2), 1);
    assert_eq!(elect_and_count_marks(1, 3), 2);

    // The list of events scrolls instead of extending below the services and servers beside it.
    let scrolls = "(() => { const list = document.getElementById('events'); \
        return list.scrollHeight > list.clientHeight \
            && list.getBoundingClientRect().bottom \
                <= document.getElementById('servers').getBoundingClientRect().bottom; })()";
    browser.wait_until(WAIT_TIMEOUT, scrolls).unwrap();

    browser.press_key("/").unwrap();
    let search_has_focus = "document.activeElement.id === 'search'";
    browser.wait_until(WAIT_TIMEOUT, search_has_focus).unwrap();
    browser.evaluate("document.activeElement.blur()").unwrap();
    browser.press_key("?").unwrap();
    let help_is_open = "document.getElementById('help').open";
    browser.wait_until(WAIT_TIMEOUT, help_is_open).unwrap();
    browser.press_key("Enter").unwrap();
    let help_is_closed = format!("!{help_is_open}");
    browser.wait_until(WAIT_TIMEOUT, &help_is_closed).unwrap();
    assert_eq!(browser.take_errors(), [""; 0]);
}

#[test]
fn servers_can_only_be_changed_with_the_token() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut page_site = PageSite::start();
    let host = "host: localhost:8404\r\n";
    let json = "content-type: application/json\r\n";
    let bearer = |token| format!("authorization: Bearer {token}\r\n");
    let (token, other_token) = (bearer(TOKEN), bearer(OTHER_TOKEN));
    let table = [
        (format!("{host}{json}"), 401),
        (format!("{host}{json}{other_token}"), 401),
        (format!("{host}{token}content-type: text/plain\r\n"), 400),
        (
            format!("{host}{json}{token}origin: http://example.com\r\n"),
            403,
        ),
        (format!("{host}{json}{token}origin: null\r\n"), 403),
        // A DNS name that an attacker has pointed at this host.
        (
            format!("host: example.com\r\n{json}{token}origin: http://example.com\r\n"),
            421,
        ),
    ];
    for (headers, status) in table {
        assert_eq!(page_site.post(&headers), status, "{headers}");
    }
    assert_eq!(
        page_site.balancer.lb(&["clear"]).unwrap(),
        "nothing to clear\n"
    );

    // Use the keyboard to open the server's details and to press its button for draining.
    page_site.search("good");
    page_site
        .browser
        .evaluate("document.querySelector('.servers tbody button').focus()")
        .unwrap();
    page_site.browser.press_key("Enter").unwrap();
    page_site.browser.press_key("Tab").unwrap();
    page_site.browser.press_key("Enter").unwrap();
    assert_eq!(page_site.text("#question-title"), "Drain few/good?");
    confirm_with_token(&mut page_site, OTHER_TOKEN);
    let refused = "document.getElementById('refusal').textContent.includes('token')";
    page_site.browser.wait_until(WAIT_TIMEOUT, refused).unwrap();
    confirm_with_token(&mut page_site, TOKEN);
    let drained = "document.querySelector('.servers tbody .state').textContent === 'DRAIN'";
    page_site.browser.wait_until(WAIT_TIMEOUT, drained).unwrap();
    assert_eq!(
        page_site.balancer.lb(&["clear"]).unwrap(),
        "few/good: no override\n"
    );

    // A changed token file is used without a restart.
    fs::write(&page_site.token_file, OTHER_TOKEN).unwrap();
    let origin = "origin: http://localhost:8404\r\n";
    let renewed = wait_until(WAIT_TIMEOUT, || {
        page_site.post(&format!("{host}{json}{other_token}{origin}")) == 200
    });
    assert!(renewed, "{}", page_site.balancer.last_lines(5));
    assert_eq!(page_site.post(&format!("{host}{json}{token}")), 401);
    // The log is only complete after the agent has ended.
    assert!(page_site.balancer.terminate().unwrap().success());
    let log = page_site.balancer.output();
    assert!(!log.contains(TOKEN) && !log.contains(OTHER_TOKEN), "{log}");
}

/// Enters a token in the open dialog and confirms it.
fn confirm_with_token(page_site: &mut PageSite, token: &str) {
    let confirm_script = format!(
        "document.querySelector('#token input').value = '{token}'; \
         document.getElementById('yes').click()"
    );
    page_site.browser.evaluate(&confirm_script).unwrap();
}
