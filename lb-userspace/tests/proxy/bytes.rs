//! The bytes of a connection, and its end.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv6Addr, Shutdown, TcpStream};
use std::thread;
use std::time::Duration;

use rustix::net::sockopt::{self, set_socket_send_buffer_size};
use rustix::net::{SendFlags, send};
use rustix::process::Signal;

use crate::agent::{Agent, TO_LEADER, leader_and_agent};
use crate::server::{LEADER, Port, Server};
use crate::{connect, exchange, expect_end, expect_reset, expect_text, reset, transfer};

/// Returns a block whose length is a prime, so that a lost or repeated buffer shifts the pattern.
fn block(seed: u32) -> Vec<u8> {
    let byte = |index: u32| ((index ^ seed).wrapping_mul(2_654_435_761) >> 24) as u8;
    (0..100_003).map(byte).collect()
}

/// Checks that `stream` has `length` bytes of repeated blocks, and then ends.
fn expect_blocks(mut stream: &TcpStream, block: &[u8], length: usize) {
    let mut received = vec![0; block.len()];
    for offset in (0..length).step_by(block.len()) {
        let size = block.len().min(length - offset);
        stream.read_exact(&mut received[..size]).unwrap();
        assert!(received[..size] == block[..size], "wrong bytes at {offset}");
    }
    expect_end(stream);
}

#[test]
fn the_server_can_speak_first() {
    let (server, agent) = leader_and_agent();
    let (client, accepted) = agent.connect(&server);
    transfer(&accepted, &client, "greeting");
    for _ in 0..100 {
        exchange(&client, &accepted);
    }
}

#[test]
fn many_megabytes_arrive_intact_in_both_directions_at_once() {
    const BLOCKS: usize = 300;
    let (server, agent) = leader_and_agent();
    let (a, b) = (agent.connect(&server), agent.connect(&server));
    let directions = [(&a.0, &a.1), (&a.1, &a.0), (&b.0, &b.1), (&b.1, &b.0)];
    thread::scope(|scope| {
        for ((mut from, to), seed) in directions.into_iter().zip(1..) {
            let (sent, expected) = (block(seed), block(seed));
            scope.spawn(move || {
                (0..BLOCKS).for_each(|_| from.write_all(&sent).unwrap());
                from.shutdown(Shutdown::Write).unwrap();
            });
            scope.spawn(move || expect_blocks(to, &expected, BLOCKS * expected.len()));
        }
    });
    agent.wait_for_connections(0);
}

#[test]
fn each_end_can_still_receive_after_it_has_closed_its_half() {
    let (server, agent) = leader_and_agent();
    for client_is_first in [true, false] {
        let (client, accepted) = agent.connect(&server);
        let (mut first, second) = match client_is_first {
            true => (&client, &accepted),
            false => (&accepted, &client),
        };
        first.write_all(b"last words").unwrap();
        first.shutdown(Shutdown::Write).unwrap();
        expect_text(second, "last words");
        expect_end(second);
        transfer(second, first, "answer");
        second.shutdown(Shutdown::Write).unwrap();
        expect_end(first);
        let end = if client_is_first {
            "client_closed"
        } else {
            "server_closed"
        };
        assert_eq!(agent.log_line(client.local_addr().unwrap())["end"], end);
    }
    agent.wait_for_connections(0);
}

#[test]
fn a_reset_of_one_end_reaches_the_other_as_a_reset() {
    let (server, agent) = leader_and_agent();
    for (client_resets, end) in [(true, "client_reset"), (false, "server_reset")] {
        let (client, accepted) = agent.connect(&server);
        exchange(&client, &accepted);
        let address = client.local_addr().unwrap();
        let (first, second) = match client_resets {
            true => (client, accepted),
            false => (accepted, client),
        };
        reset(first);
        expect_reset(&second);
        assert_eq!(agent.log_line(address)["end"], end);
    }
    agent.wait_for_connections(0);
}

/// Writes blocks until the receiver accepts no more. Returns the number of bytes.
fn fill(mut stream: &TcpStream, block: &[u8]) -> usize {
    // Far more than the buffers of four sockets and a pipe.
    const LENGTH_MAX: usize = 256 << 20;
    stream
        .set_write_timeout(Some(Duration::from_millis(200)))
        .unwrap();
    let mut length = 0;
    while length < LENGTH_MAX {
        match stream.write(&block[length % block.len()..]) {
            Ok(written) => length += written,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return length,
            Err(error) => panic!("{error}"),
        }
    }
    panic!("the proxy stores the bytes for a slow reader without a limit");
}

#[test]
fn a_slow_reader_only_stops_its_own_sender_and_loses_nothing() {
    let (server, agent) = leader_and_agent();
    let (client, accepted) = agent.connect(&server);
    let block = block(0);
    let length = fill(&accepted, &block);
    transfer(&client, &accepted, "the other direction");
    let other = agent.connect(&server);
    exchange(&other.0, &other.1);
    drop(accepted);
    expect_blocks(&client, &block, length);
}

#[test]
fn a_connection_with_full_buffers_ends_if_its_reader_resets_it() {
    let (server, agent) = leader_and_agent();
    let (client, accepted) = agent.connect(&server);
    fill(&accepted, &block(0));
    reset(client);
    expect_reset(&accepted);
    // No byte of the old connection may remain in a pipe that is used again.
    let (client, accepted) = agent.connect(&server);
    exchange(&client, &accepted);
}

#[test]
fn clients_and_servers_can_have_different_address_families() {
    let ipv6_port = || Port::on(Ipv6Addr::LOCALHOST.into());
    let (Some(server_port), Some(listen)) = (ipv6_port(), ipv6_port()) else {
        return crate::skip("the address ::1");
    };
    let server = Server::on(server_port, LEADER);
    let agent = Agent::start(&[&server], TO_LEADER);
    agent.wait_for_targets(&["n1"]);
    let (client, accepted) = agent.connect(&server);
    exchange(&client, &accepted);
    assert!(client.peer_addr().unwrap().is_ipv4() && accepted.peer_addr().unwrap().is_ipv6());

    let server = Server::new(LEADER);
    let second = format!("[service.t]\nlisten = \"{}\"\npool = \"p\"", listen.address);
    let agent = Agent::start(&[&server], &format!("{TO_LEADER}\n{second}\n{TO_LEADER}"));
    agent.wait_for_targets(&["n1"]);
    exchange(&connect(listen.address), &server.accept());
}

#[test]
fn the_bytes_behind_an_urgent_byte_arrive() {
    let (server, agent) = leader_and_agent();
    // The second length starts `splice`.
    for length in [10, 40_000] {
        let (mut client, accepted) = agent.connect(&server);
        client.set_nodelay(true).unwrap();
        let before = "x".repeat(length);
        // The proxy must find all bytes at once: later ones would wake it again.
        agent.signal(Signal::STOP);
        client.write_all(before.as_bytes()).unwrap();
        send(&client, b"!", SendFlags::OOB).unwrap();
        client.write_all(b"behind").unwrap();
        agent.signal(Signal::CONT);
        expect_text(&accepted, &(before + "behind"));
    }
}

#[test]
fn acknowledged_bytes_arrive_before_a_reset() {
    let (server, agent) = leader_and_agent();
    for client_resets in [true, false] {
        let (mut writer, mut reader) = agent.connect(&server);
        if !client_resets {
            std::mem::swap(&mut writer, &mut reader);
        }
        let block = block(0);
        // Linux doubles this size, and adds at most one segment.
        set_socket_send_buffer_size(&writer, 64 << 10).unwrap();
        let acknowledged = fill(&writer, &block).saturating_sub(256 << 10);
        reset(writer);
        let mut received = Vec::new();
        let end = reader.read_to_end(&mut received).unwrap_err();
        assert_eq!(end.kind(), ErrorKind::ConnectionReset);
        assert!(received.len() >= acknowledged);
        assert!(
            received
                .chunks(block.len())
                .all(|part| block.starts_with(part))
        );
    }
}

/// The request is there before the proxy connects, and the answer's FIN before the proxy reads.
#[test]
fn the_handshake_and_the_fin_share_their_segments_with_bytes() {
    if std::process::Command::new("ss").arg("-V").output().is_err() {
        return crate::skip("ss (iproute2)");
    }
    let (server, agent) = leader_and_agent();
    let (client, accepted) = agent.connect(&server);
    exchange(&client, &accepted);
    let before = received_segments(&client);
    agent.while_stopped(|| {
        (&accepted).write_all(b"goodbye").unwrap();
        accepted.shutdown(Shutdown::Write).unwrap();
    });
    expect_text(&client, "goodbye");
    expect_end(&client);
    assert_eq!(received_segments(&client) - before, 1);

    let _client = agent.while_stopped(|| {
        let mut client = crate::connect(agent.address());
        client.write_all(b"request").unwrap();
        client
    });
    let accepted = server.accept();
    expect_text(&accepted, "request");
    assert_eq!(received_segments(&accepted), 2, "the SYN and the request");
}

/// Returns the number of segments that a socket has received, as `ss` reports it.
fn received_segments(socket: &TcpStream) -> u32 {
    let [own, other] = [socket.local_addr(), socket.peer_addr()].map(|it| it.unwrap().to_string());
    let mut ss = std::process::Command::new("ss");
    let output = ss
        .args(["-ti", "src", &own, "dst", &other])
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let (_, count) = text.split_once(" segs_in:").expect(&text);
    count.split(' ').next().unwrap().parse().unwrap()
}

/// The proxy first notices the RST when it writes the other end's request.
#[test]
fn a_reset_is_preceded_by_a_fin_only_if_its_sender_has_sent_one() {
    let (server, agent) = leader_and_agent();
    for has_fin in [true, false] {
        let (mut client, mut accepted) = agent.connect(&server);
        exchange(&client, &accepted);
        agent.signal(Signal::STOP);
        client.write_all(b"request").unwrap();
        accepted.write_all(b"goodbye").unwrap();
        if has_fin {
            accepted.shutdown(Shutdown::Write).unwrap();
        }
        reset(accepted);
        agent.signal(Signal::CONT);
        expect_text(&client, "goodbye");
        match has_fin {
            true => expect_end(&client),
            false => expect_reset(&client),
        }
    }
}

#[test]
fn keepalives_of_either_end_prevent_the_idle_timeout() {
    let server = Server::new(LEADER);
    let agent = Agent::start(&[&server], &format!("{TO_LEADER}\nidle_timeout = \"3s\""));
    agent.wait_for_targets(&["n1"]);
    let kept = [true, false].map(|is_client| {
        let (client, accepted) = agent.connect(&server);
        let end = if is_client { &client } else { &accepted };
        sockopt::set_tcp_keepidle(end, Duration::from_secs(1)).unwrap();
        sockopt::set_tcp_keepintvl(end, Duration::from_secs(1)).unwrap();
        sockopt::set_socket_keepalive(end, true).unwrap();
        (client, accepted)
    });
    let (client, accepted) = agent.connect(&server);
    let address = client.local_addr().unwrap();
    expect_reset(&client);
    expect_reset(&accepted);
    assert_eq!(agent.log_line(address)["end"], "idle");
    for (client, accepted) in &kept {
        exchange(client, accepted);
    }
}

#[test]
fn both_ends_get_a_reset_if_the_agent_is_killed() {
    let (server, mut agent) = leader_and_agent();
    let (client, accepted) = agent.connect(&server);
    exchange(&client, &accepted);
    agent.stop(Signal::KILL);
    expect_reset(&client);
    expect_reset(&accepted);
}
