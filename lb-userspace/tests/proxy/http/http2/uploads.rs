//! Streams whose body goes on after the answer has begun.

use super::*;

#[test]
fn a_body_follows_a_success_beyond_the_window_of_the_server() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let request = Request::post("http://kv/inbox").body(()).unwrap();
        let (response, mut body) = client.sender.clone().send_request(request, false).unwrap();
        // This fits the window of `lb`, but not that of the server.
        let sent = vec![7; 200 << 10];
        body.send_data(sent.clone().into(), true).unwrap();
        let mut call = nodes.next().await;
        // Meanwhile, `lb` reads the whole body.
        nodes.server_of(&client, WRITE).await;
        call.respond.send_response(Response::new(()), true).unwrap();
        assert_eq!(response.await.unwrap().status(), 200);
        let start = Instant::now();
        let received = read_body(call.request.body_mut()).await.unwrap();
        assert_eq!(received.len(), sent.len());
        client.connection.abort();
        // A slower server would still be reading.
        while !nodes.connections[call.connection].is_finished() {
            sleep(Duration::from_millis(10)).await;
        }
        assert!(start.elapsed() > Duration::from_secs(2));
    });
}

#[test]
fn connect_is_a_write_and_after_a_success_a_tunnel() {
    let (servers, agent) = cluster::<2>(&format!("{SPREAD}read_paths = '/'"));
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let request = Request::connect("a:1").body(()).unwrap();
        let (response, mut up) = client.sender.clone().send_request(request, false).unwrap();
        let mut call = nodes.next().await;
        assert_eq!(call.server, 0);
        assert_eq!(call.request.uri(), "a:1");
        let mut down = call.begin();
        let mut body = response.await.unwrap().into_body();
        up.send_data("question".into(), true).unwrap();
        assert_eq!(
            read_body(call.request.body_mut()).await.unwrap(),
            b"question"
        );
        down.send_data("answer".into(), true).unwrap();
        assert_eq!(read_body(&mut body).await.unwrap(), b"answer");
    });
}
