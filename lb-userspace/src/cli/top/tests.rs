//! Tests of the screen and the keys, without a terminal and an agent.

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use lb_api::{QueueStatus, Stats, Status};
use lb_config::AdminState;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use serde_json::{from_value, json};

use super::poller::Update;
use super::view::{Mode, Sort};
use super::*;

/// A pool in which n1 leads and has connections, n2 is a replica, and n3 is DOWN.
fn snapshot(connections: u64) -> Snapshot {
    let server = |name: &str, state, role, code, detail| {
        json!({
            "name": name, "address": "10.0.0.11:8081", "check_address": "10.0.0.11:8081",
            "state": state, "role": role, "term": 7, "since_ms": 125_000,
            "check": { "code": code, "detail": detail, "took_ms": 2, "ago_ms": 40 },
            "why": ["checks: they say \u{1b}[2J"],
        })
    };
    let status = json!({
        "version": "0.2.0", "interface": "eth0", "hook": "xdp-native", "pid": 1, "uptime_ms": 12_000_000,
        "services": [{
            "name": "kv-write", "listen": "10.0.0.100:8080", "route": "leader", "algorithm": "maglev",
            "pool": "kv", "state": "serving", "connections": 3,
            "targets": [{ "id": 1, "server": "n1", "address": "10.0.0.11:8081", "connections": 3 }],
        }],
        "pools": [{
            "name": "kv", "leader": "n1", "term": 7, "problem": null,
            "servers": [
                server("n1", "UP", "leader", "L7OK", "200 OK"),
                server("n2", "UP", "replica", "L7OK", "200 OK"),
                server("n3", "DOWN", "unknown", "L4CON", "refused \u{1b}[31m"),
            ],
        }],
    });
    let stats = json!({
        "verdicts": [], "services": [],
        "targets": [{
            "service": "kv-write", "server": "n1", "id": 1, "open": 3, "connections": connections,
            "packets_in": 0, "bytes_in": 10 * connections, "packets_out": 0, "bytes_out": 0, "refused": 0,
        }],
        "table": { "flows": 6, "flows_max": 1000, "pending_max": 1000 },
    });
    let event = json!({
        "id": 1, "at_ms": 1_766_035_175_000_u64, "kind": "server", "text": "server kv/n3 is DOWN", "bad": true,
    });
    Snapshot {
        status: lb_api::sample::status(status),
        stats: lb_api::sample::stats(stats),
        events: vec![from_value(event).unwrap()],
        at: std::time::Instant::now(),
    }
}

fn view() -> View {
    let mut view = View::new(snapshot(100));
    let mut later = snapshot(150);
    later.at = view.snapshot.at + Duration::from_secs(2);
    view.update(Update::Snapshot(Box::new(later)));
    view
}

/// Returns the lines of a terminal of this size.
fn screen(view: &mut View, width: u16, height: u16) -> Vec<String> {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| screen::draw(view, frame)).unwrap();
    let cells = terminal.backend().buffer().content();
    let lines = cells.chunks(width.into()).map(|line| {
        let line: String = line.iter().map(|cell| cell.symbol()).collect();
        line.trim_end().to_owned()
    });
    lines.collect()
}

/// Returns the lines of a small terminal for this status.
pub(in crate::cli) fn lines(status: Status, stats: Stats) -> Vec<String> {
    let snapshot = Snapshot {
        status,
        stats,
        ..snapshot(0)
    };
    screen(&mut View::new(snapshot), 80, 24)
}

fn press_keys(view: &mut View, keys: &str) -> Option<UserRequest> {
    let mut request = None;
    for key in keys.chars() {
        let code = match key {
            '\n' => KeyCode::Enter,
            '\u{1b}' => KeyCode::Esc,
            letter => KeyCode::Char(letter),
        };
        request = view.handle_key(KeyEvent::new(code, KeyModifiers::NONE));
    }
    request
}

#[test]
fn a_service_in_the_mode_http_shows_its_requests_and_the_connections_of_its_clients() {
    let with_requests = |total: u64| {
        let mut snapshot = snapshot(total);
        let requests = lb_api::RequestCounts {
            total,
            status_2xx: total,
            repeats: 1,
            ..Default::default()
        };
        let target =
            json!({ "id": 2, "server": "n2", "address": "10.0.0.12:8081", "connections": 0 });
        let reads =
            json!({ "route": "any", "state": "serving", "targets": [target], "since_ms": 0 });
        snapshot.status.services[0].reads = from_value(reads).unwrap();
        let service = json!({
            "service": "kv-write", "listen": "10.0.0.100:8080", "connections": 7, "refused": 0,
            "open": 7, "requests": requests,
        });
        snapshot.stats.services = lb_api::sample::stats(json!({ "services": [service] })).services;
        snapshot.stats.targets[0].requests = Some(requests);
        snapshot
    };
    let (mut view, mut later) = (View::new(with_requests(100)), with_requests(150));
    later.at = view.snapshot.at + Duration::from_secs(2);
    view.update(Update::Snapshot(Box::new(later)));
    let lines = screen(&mut view, 80, 24);
    assert_eq!(
        lines[3],
        "kv-write: 25 req/s; 150 requests, 150 with 2xx, 1 repeat"
    );
    assert_eq!(
        lines[5],
        "kv-write serving        7      0    250      0 10.0.0.100:8080       n1 / n2"
    );
}

#[test]
fn the_times_of_a_service_name_its_slowest_server() {
    let summary = |server: &str, ms: f64| {
        let times = json!({ "requests": 9, "mean_ms": ms, "median_ms": ms, "p99_ms": 2.0 * ms });
        json!({
            "server": server, "requests": 9, "rate": 1.0, "failed": 0, "is_failing": false,
            "answer": times, "reads": times, "connect_ms": 0.0,
        })
    };
    let (mut snapshot, mut minute) = (snapshot(1), summary("", 20.0));
    minute["wait"] = summary("", 0.0)["answer"].take();
    minute["servers"] = json!([summary("n1", 2.0), summary("n2", 3000.0)]);
    snapshot.status.services[0].last_minute = from_value(minute).unwrap();
    let service = json!({
        "service": "kv-write", "listen": "10.0.0.100:8080", "connections": 7, "refused": 0,
        "requests": lb_api::RequestCounts::default(),
    });
    snapshot.stats.services = lb_api::sample::stats(json!({ "services": [service] })).services;
    let mut view = View::new(snapshot);
    assert_eq!(
        screen(&mut view, 80, 24)[4],
        "  median/p99 20ms/40ms, in lb 0ms/0ms, slowest n2 3.0s/6.0s"
    );
    press_keys(&mut view, "\n");
    let details = screen(&mut view, 80, 24).join("\n");
    assert!(
        details.contains("median/p99: reads 2.0ms/4.0ms"),
        "{details}"
    );
}

#[test]
fn everything_fits_a_small_terminal() {
    let lines = screen(&mut view(), 80, 24);
    let expected = [
        "lb 0.2.0 on eth0 (xdp-native), up 3h20m           3 open, 25 conn/s, 250 bytes/s",
        "! n3 of kv is DOWN: L4CON, refused ?[31m.",
        "  No process listens at 10.0.0.11:8081: start the server, or check its log.",
        "SERVICE  STATE       OPEN CONN/S   IN/S  OUT/S LISTEN                TARGETS",
        "kv-write serving        3     25    250      0 10.0.0.100:8080       n1",
        "",
        " SERVER  STATE ROLE      OPEN CONN/S   IN/S  OUT/S  SINCE LAST CHECK",
        ">kv/n1   UP    leader       3     25    250      0  2m05s L7OK 2ms: 200 OK",
        " kv/n2   UP    replica      0      0      0      0  2m05s L7OK 2ms: 200 OK",
        " kv/n3   DOWN  -            0      0      0      0  2m05s L4CON: refused ?[31m,",
    ];
    assert_eq!(lines[..expected.len()], expected, "{lines:#?}");
    assert_eq!(lines[17], "EVENTS");
    assert!(lines[18].ends_with(" ! server kv/n3 is DOWN"), "{lines:#?}");
    assert!(lines[23].starts_with("Enter details  / filter  s sort: name"));
    for (width, height) in [(1, 1), (20, 3), (40, 10), (300, 100)] {
        for keys in ["", "\n", "?", "/"] {
            let mut view = view();
            press_keys(&mut view, keys);
            assert_eq!(screen(&mut view, width, height).len(), usize::from(height));
        }
    }
}

#[test]
fn the_next_step_continues_on_a_second_line() {
    let lines = screen(&mut view(), 50, 24);
    let expected = [
        "! n3 of kv is DOWN: L4CON, refused ?[31m.",
        "  No process listens at 10.0.0.11:8081: start the",
        "  server, or check its log.",
    ];
    assert_eq!(lines[1..4], expected, "{lines:#?}");
}

#[test]
fn the_longest_queues_are_shown() {
    let mut view = view();
    let first = &mut view.snapshot.status.services[0];
    first.queue = Some(QueueStatus {
        waiting: 140,
        waiting_max: 140,
        longest_ms: 341,
        admitted: 1200,
        unanswered: 0,
        abandoned: 3,
        rejected: 2,
        average_ms: 300,
    });
    let mut second = first.clone();
    second.name = "unused".into();
    second.queue = Some(QueueStatus::default());
    view.snapshot.status.services.push(second);
    let lines = screen(&mut view, 80, 24);
    assert_eq!(
        lines[3],
        "queue of kv-write: 140 wait, longest 341ms; 1200 admitted, 3 gave up, 2 refused"
    );
    assert!(!lines[4].starts_with("queue"), "{lines:#?}");
}

#[test]
fn the_filter_moves_the_selection() {
    let mut view = view();
    let names = |view: &View| {
        let rows = view
            .rows()
            .into_iter()
            .map(|(_, server)| server.name.to_string());
        rows.collect::<Vec<_>>()
    };
    assert_eq!(press_keys(&mut view, "/kv down"), None);
    assert_eq!(
        (names(&view), view.selected_row()),
        (vec!["n3".to_owned()], Some(0))
    );
    press_keys(&mut view, "\n");
    assert_eq!((&view.mode, names(&view).len()), (&Mode::List, 1));
    press_keys(&mut view, "\u{1b}s");
    assert_eq!((view.sort, names(&view)[0].as_str()), (Sort::State, "n3"));
    press_keys(&mut view, "\n");
    let lines = screen(&mut view, 80, 24);
    assert!(
        lines.contains(&"  checks: they say ?[2J".to_owned()),
        "{lines:#?}"
    );
}

#[test]
fn a_change_needs_confirmation() {
    let mut view = view();
    for keys in ["dn", "d\n", "d\u{1b}", "dd", "y"] {
        assert_eq!(press_keys(&mut view, keys), None, "{keys:?}");
        view.mode = Mode::List;
    }
    let expected = |state| {
        Some(UserRequest::Change(lb_api::Change::State {
            pool: "kv".into(),
            server: "n2".into(),
            state,
            deadline_ms: None,
        }))
    };
    press_keys(&mut view, "j");
    assert_eq!(press_keys(&mut view, "dy"), expected(AdminState::Drain));
    assert_eq!(press_keys(&mut view, "ry"), expected(AdminState::Ready));
    assert_eq!(press_keys(&mut view, "q"), Some(UserRequest::Quit));
}

#[test]
fn a_lost_agent_is_shown_until_it_is_back() {
    let mut view = view();
    view.update(Update::Disconnected("no agent answers".into()));
    let lines = screen(&mut view, 80, 24);
    assert_eq!(lines[1], "! no agent answers");
    view.update(Update::Snapshot(Box::new(snapshot(150))));
    assert!(screen(&mut view, 80, 24)[1].starts_with("! n3 of kv is DOWN"));
    let mut healthy = snapshot(150);
    healthy.status.pools[0].servers.truncate(2);
    view.update(Update::Snapshot(Box::new(healthy)));
    assert_eq!(screen(&mut view, 80, 24)[1], "every service has a server");
}

#[test]
fn the_age_of_the_data_includes_the_wait_for_a_hung_agent() {
    let mut view = View::new(snapshot(0));
    view.snapshot.at -= Duration::from_secs(2 * 3600);
    view.update(Update::Disconnected("the agent did not respond".into()));
    let lines = screen(&mut view, 80, 24);
    assert!(lines[2].contains("the data below is 2h"), "{lines:#?}");
}

#[test]
fn a_confirmation_ends_if_its_server_is_removed() {
    let mut view = view();
    for key in [KeyCode::Down, KeyCode::Char('d')] {
        view.handle_key(key.into());
    }
    assert_eq!(view.mode, Mode::Confirm(AdminState::Drain));
    let mut later = snapshot(200);
    later.status.pools[0].servers.remove(1);
    view.update(Update::Snapshot(Box::new(later)));
    assert!(view.handle_key(KeyCode::Char('y').into()).is_none());
}

#[test]
fn a_wildcard_is_one_service() {
    let Snapshot {
        mut status,
        mut stats,
        ..
    } = snapshot(0);
    status.services.push(status.services[0].clone());
    status.services[1].name = "kv-write@127.0.0.1".into();
    stats.targets.push(stats.targets[0].clone());
    stats.targets[1].service = "kv-write@127.0.0.1".into();
    let screen = lines(status, stats).join("\n");
    let row = "kv-write serving        6      0      0      0 0.0.0.0:8080";
    assert!(screen.contains(row) && !screen.contains('@'), "{screen}");
}
