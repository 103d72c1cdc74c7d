//! What operators see of a connection with HTTP/2, and what they do with it.

use super::super::flows::{ADMIN, reset_server, wait_for_rows};
use super::*;

#[test]
fn a_reset_of_a_server_ends_its_streams_and_a_reset_of_the_client_ends_the_connection() {
    let (servers, agent) = cluster::<2>(&(keys() + ADMIN));
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        assert_eq!(nodes.server_of(&client, WRITE).await, 0);
        wait_for_rows(&agent, &[], &["idle"]);

        let (write, _at_leader) = (client.call(WRITE), nodes.next().await);
        let (_read, mut at_replica) = (client.call(READ), nodes.next().await);
        let (_other_read, _also_at_replica) = (client.call(READ), nodes.next().await);
        let rows = ["established n1", "established n2", "established n2"];
        let flows = wait_for_rows(&agent, &[], &rows);
        assert_eq!((flows.connections(), flows.clients[0].connections), (1, 1));
        assert!(agent.lb(&["flows"]).contains("1 connection in 3 rows"));

        reset_server(&agent, "n1");
        assert!(status(write).await.starts_with("14 lb:"));
        wait_for_rows(&agent, &[], &rows[1..]);

        let address = flows.flows[0].client;
        let output = agent.lb(&["reset", "127.0.0.1"]);
        assert_eq!(output, format!("{address}: reset, service s\n"));
        assert!(client.connection.await.unwrap().unwrap_err().is_io());
        let _ = poll_fn(|context| at_replica.respond.poll_reset(context)).await;
        wait_for_rows(&agent, &[], &[]);

        let idle = Client::new(&agent).await;
        assert_eq!(nodes.server_of(&idle, WRITE).await, 0);
        wait_for_rows(&agent, &[], &["idle"]);
        agent.lb(&["reset", "127.0.0.1"]);
        assert!(idle.connection.await.unwrap().unwrap_err().is_io());
    });
}
