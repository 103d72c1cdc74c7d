//! A replica is asked for its last role first, but only if that cannot hide a promotion.

use parking_lot::Mutex;

use super::*;

/// Checks a server that is a leader, a replica and a leader again, twice each. Returns the paths of
/// each check. With `leader_serves_reads`, a leader also passes the path of the replicas.
async fn paths_of_checks(leader_serves_reads: bool) -> Vec<String> {
    let state = Arc::new(Mutex::new((Role::Leader, String::new())));
    let shared = Arc::clone(&state);
    let address = serve(move |mut stream| {
        let state = Arc::clone(&shared);
        async move {
            while let Some(line) = request(&mut stream).await {
                let (asks_leader, leads) =
                    (!line.contains("/replica"), state.lock().0 == Role::Leader);
                state.lock().1.push(if asks_leader { 'L' } else { 'R' });
                let status = if asks_leader == leads || leads && leader_serves_reads {
                    200
                } else {
                    503
                };
                let answer = format!("HTTP/1.1 {status} -\r\nContent-Length: 0\r\n\r\n");
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        }
    });
    let pool = pool(address.await, CheckKind::http_get(None), Some(roles()));
    let settings = Arc::new(CheckSettings::new(&pool));
    let mut check = Check::new(&pool.servers[0], peer(&pool), &settings);
    let mut paths = Vec::new();
    for role in [[Role::Leader; 2], [Role::Replica; 2], [Role::Leader; 2]].concat() {
        state.lock().0 = role;
        assert_eq!(check.run().await.role.unwrap().role, role);
        check.expect(role);
        paths.push(std::mem::take(&mut state.lock().1));
    }
    paths
}

#[tokio::test]
async fn a_replica_needs_one_request() {
    assert_eq!(
        paths_of_checks(false).await,
        ["L", "RL", "LR", "R", "RL", "L"]
    );
}

#[tokio::test]
async fn a_leader_that_passes_both_paths_is_found_at_once() {
    assert_eq!(
        paths_of_checks(true).await,
        ["L", "RL", "LR", "LR", "L", "L"]
    );
}
