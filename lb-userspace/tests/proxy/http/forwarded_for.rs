//! What a server learns about the address of a client.

use super::*;

#[test]
fn each_rule_applies_to_all_clients_but_the_excepted_ones() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let sent = "x-forwarded-for: 10.0.0.9\r\n";
    let own = "x-forwarded-for: 127.0.0.1\r\n";
    let both = "x-forwarded-for: 10.0.0.9, 127.0.0.1\r\n";
    let request = |header: &str| format!("GET / HTTP/1.1\r\nhost: a\r\n{header}\r\n");
    for (rule, except, expected) in [
        ("true", "10.0.0.0/8", [own, both]),
        ("'replace'", "10.0.0.0/8", [own, own]),
        ("'if-none'", "10.0.0.0/8", [own, sent]),
        ("true", "127.0.0.0/8", ["", sent]),
        ("'replace'", "127.0.0.0/8", ["", sent]),
    ] {
        let keys = format!("{TO_LEADER}forwarded_for = {rule}\nforwarded_for_except = '{except}'");
        agent.configure(&servers.each_ref(), &keys);
        agent.lb(&["reload"]);
        for (header, expected) in ["", sent].into_iter().zip(expected) {
            let client = ask(&agent, &request(header));
            let (_, server, received) = receive(&servers);
            assert_eq!(received, request(expected), "{keys}");
            send(&server, OK);
            expect_status(&client, 200);
        }
    }
}

#[test]
fn no_spelling_and_no_trailer_survives_replace_or_its_repeat() {
    let (servers, agent) = cluster::<1>(&format!("{TO_LEADER}forwarded_for = 'replace'"));
    let forged = "X-Forwarded-For: forged\r\nx-forwarded-for: forged\r\nX_Forwarded_For: forged\r\nx.forwarded-for: forged\r\n";
    let head = "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\ntrailer: x-forwarded-for, x_forwarded_for, x-sum\r\n";
    for other in ["", "x-sum: 7\r\n"] {
        let body = format!("2\r\nab\r\n0\r\n{forged}{other}\r\n");
        let client = ask(&agent, &format!("{head}{forged}\r\n{body}"));
        for answer in [&failure(421, "", ""), OK] {
            let (_, server, head) = receive(&servers);
            assert!(
                head.contains("\r\nx-forwarded-for: 127.0.0.1\r\n") && !head.contains("forged"),
                "{head}"
            );
            assert_eq!(read_head(&server), format!("2\r\nab\r\n0\r\n{other}\r\n"));
            send(&server, answer);
        }
        expect_status(&client, 200);
    }
}
