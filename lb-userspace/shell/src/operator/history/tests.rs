//! Tests of the history: limits, saved files, and the leadership of pools.

use std::fs;

use super::*;

fn leader_notice(from: Option<&str>, to: Option<&str>, without_ms: Option<u64>) -> Notice {
    Notice::Leader {
        pool: "kv".into(),
        from: from.map(Into::into),
        to: to.map(Into::into),
        term: None,
        reason: None,
        leaderless_time: without_ms.map(Duration::from_millis),
    }
}

fn all_events(history: &History) -> Vec<AgentEvent> {
    history.events(&EventFilter::default()).events
}

fn texts(history: &History) -> Vec<String> {
    all_events(history)
        .into_iter()
        .map(|event| event.text)
        .collect()
}

fn add_event(history: &History, text: &str) {
    history.add(AgentEvent::new(EventKind::Agent, text.to_owned()));
}

#[test]
fn the_last_thousand_events_are_kept_with_ids() {
    let history = History::default();
    for number in 1..=EVENTS_MAX + 5 {
        add_event(&history, &number.to_string());
    }
    let events = all_events(&history);
    assert_eq!(events.len(), EVENTS_MAX);
    assert!(
        events
            .iter()
            .all(|event| event.text == event.id.to_string())
    );
    let after = |after| {
        let filter = EventFilter {
            after: Some(after),
            ..EventFilter::default()
        };
        history.events(&filter).events.len()
    };
    let newest = events[EVENTS_MAX - 1].id;
    assert_eq!((after(newest - 2), after(newest)), (2, 0));
    assert_eq!(after(newest + 1), EVENTS_MAX, "an ID of another history");
}

#[test]
fn a_long_text_is_truncated() {
    let history = History::default();
    add_event(&history, &"ä".repeat(5 * TEXT_MAX));
    assert_eq!(texts(&history)[0].chars().count(), TEXT_MAX + 1);
}

#[tokio::test]
async fn the_next_agent_continues_the_history() {
    let directory = tempfile::tempdir().unwrap();
    let first = History::open(StateFiles::new(directory.path()));
    add_event(&first, "one");
    add_event(&first, "two");
    first.close().await;
    let reopened = History::open(StateFiles::new(directory.path()));
    add_event(&reopened, "three");
    assert_eq!(texts(&reopened), ["one", "two", "three"]);
    assert_eq!(all_events(&reopened)[2].id, 3);
    reopened.close().await;
}

#[tokio::test]
async fn an_invalid_file_is_renamed() {
    let directory = tempfile::tempdir().unwrap();
    for invalid_content in ["{\"events\": 7}", "{\"events\": [", "\0\0"] {
        fs::write(directory.path().join("events.json"), invalid_content).unwrap();
        let history = History::open(StateFiles::new(directory.path()));
        assert_eq!(all_events(&history), []);
        history.close().await;
        let backup = directory.path().join("events.json.bad");
        assert_eq!(fs::read_to_string(&backup).unwrap(), invalid_content);
    }
}

/// The format of the first release with this file.
#[tokio::test]
async fn the_first_released_format_is_read() {
    let saved = r#"{
      "events": [
        { "id": 41, "at_ms": 1766035175340, "kind": "leader", "pool": "kv", "server": "n2",
          "service": null, "text": "pool kv: n2 leads, term 8", "bad": false, "without_leader_ms": 340 },
        { "id": 42, "at_ms": 1766035175400, "kind": "of a later release", "pool": null,
          "server": null, "service": null, "text": "news", "bad": true, "without_leader_ms": null }
      ],
      "pools": {
        "kv": { "leader": "n2", "since_ms": 1766035175340, "changes": 3, "without_leader_ms": 900 }
      }
    }"#;
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("events.json"), saved).unwrap();
    let history = History::open(StateFiles::new(directory.path()));
    let events = all_events(&history);
    assert_eq!(events.len(), 2, "this format does not show a death");
    assert_eq!((events[0].id, events[0].without_leader_ms), (41, Some(340)));
    assert_eq!((events[1].kind, events[1].bad), (EventKind::Other, true));
    assert_eq!(history.0.record.lock().pools["kv"].changes, 3);
    history.close().await;
}

#[test]
fn leader_changes_and_leaderless_time_are_counted() {
    let history = History::default();
    let leadership = || history.0.record.lock().pools["kv"].clone();
    history.record_notice(&leader_notice(None, Some("n1"), None));
    assert_eq!(
        (leadership().changes, leadership().without_leader_ms),
        (0, 0)
    );
    history.record_notice(&leader_notice(Some("n1"), None, Some(40)));
    assert_eq!(leadership().leader, None);
    history.record_notice(&leader_notice(None, Some("n2"), Some(340)));
    history.record_notice(&leader_notice(Some("n2"), Some("n3"), Some(0)));
    // The first notice of the next agent.
    history.record_notice(&leader_notice(None, Some("n3"), None));
    assert_eq!(
        (leadership().changes, leadership().without_leader_ms),
        (2, 340)
    );
    let texts = texts(&history);
    let expected = "pool kv: n2 leads, after 340ms without a leader";
    assert_eq!((texts.len(), &texts[2][..]), (5, expected));
}

#[test]
fn leaderless_time_continues_across_a_restart() {
    let mut leadership = LeaderHistory::default();
    leadership.record_leader(1_000, Some(&"n1".into()), None);
    leadership.record_leader(5_000, None, Some(Duration::from_secs(1)));
    let leaderless_ms = leadership.record_leader(9_000, Some(&"n1".into()), None);
    assert_eq!(leaderless_ms, Some(5_000));
    assert_eq!(
        (leadership.changes, leadership.without_leader_ms),
        (1, 5_000)
    );
}
