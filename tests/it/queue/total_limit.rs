//! Tests `limits.max_connections`, the limit for all services together.

use super::*;

test_each_data_path!(at_the_limit_for_all_services_connections_wait_or_are_refused);

fn at_the_limit_for_all_services_connections_wait_or_are_refused(path: DataPath) {
    let mut site = Site::on(path).start_with(|configuration| {
        configuration.top = "limits.max_connections = 2".to_owned();
        configuration.write_service = QUEUE.to_owned();
    });
    site.wait_for_queue();
    site.drop_retransmitted_syns();
    let (first, _second) = (site.open_read().unwrap(), site.open_read().unwrap());
    assert_eq!(site.open_read().err(), Some(path.rejection()));
    site.wait_for_packets("service_full", 1);
    let trace = site.balancer.trace("10.87.0.50", READ_SERVICE).unwrap();
    assert!(
        format!("{trace:?}").contains("2 of 2 open in total"),
        "{trace:?}"
    );

    let service = site.family().write();
    let waiting = site.client().background(move || request_node_id(service));
    site.wait_for_packets("queued", 1);
    first.abort();
    assert_eq!(waiting.join().unwrap(), Ok(1));
    assert_eq!(site.balancer.stats().unwrap().packets("table_full"), 0);
}
