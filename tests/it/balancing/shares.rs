//! Tests backup servers and slow start.

use std::collections::BTreeMap;

use lb_tests::balancer::DataPath;
use serde_json::Value;

use crate::fixture::{BACKUP, Site, test_each_data_path};

test_each_data_path!(
    a_backup_server_is_used_only_if_all_other_servers_are_down,
    a_recovered_server_starts_with_a_tenth_of_its_share,
);

fn a_backup_server_is_used_only_if_all_other_servers_are_down(path: DataPath) {
    let mut site = Site::on(path).reads_from_all().start_with(|configuration| {
        configuration.servers[2].keys = BACKUP.to_owned();
    });
    assert!(!site.connections_by_server(30).contains_key(&3));
    site.stop_server(1);
    site.wait_for_readers(&[2]);
    site.stop_server(2);
    site.wait_for_readers(&[3]);
    let mut at_backup = site.open_read().unwrap();
    assert_eq!(at_backup.server, 3);
    site.start_server(2);
    site.wait_for_readers(&[2]);
    assert_eq!(site.connections_by_server(10), BTreeMap::from([(2, 10)]));
    at_backup.ping().unwrap();
}

fn a_recovered_server_starts_with_a_tenth_of_its_share(path: DataPath) {
    let mut site = Site::on(path).reads_from_all().start_with(|configuration| {
        configuration.pool = r#"slow_start = "1h""#.to_owned();
        configuration.read_service = r#"algorithm = "round-robin""#.to_owned();
    });
    assert_eq!(
        site.connections_by_server(30),
        [1, 2, 3].map(|id| (id, 10)).into()
    );
    site.stop_server(3);
    site.wait_for_readers(&[1, 2]);
    site.start_server(3);
    site.wait_for_readers(&[1, 2, 3]);
    assert_eq!(
        site.connections_by_server(105),
        [(1, 50), (2, 50), (3, 5)].into()
    );
    let status: Value = site.balancer.query("status").unwrap();
    let servers = status["pools"][0]["servers"].as_array().unwrap();
    let share_percentages: Vec<_> = servers
        .iter()
        .map(|server| server["warmth"].as_u64())
        .collect();
    assert_eq!(share_percentages, [Some(100), Some(100), Some(10)]);
}
