//! The image with `docker run`: its users, its privileges, and the host's network.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use lb_tests::containers::{Enclosure, TIMEOUT, has_programs};
use lb_tests::lab::address;
use lb_tests::privileged;
use lb_tests::wait::wait_for;

use super::{CLIENT_TIMEOUT, MANUAL, documented, start_docker};

const ON_HOST_NETWORK: &str = r"docker run -d --name lb --network host \
    --cap-drop ALL --cap-add NET_ADMIN --cap-add NET_RAW --cap-add SYS_ADMIN \
    -v /sys/fs/bpf:/sys/fs/bpf -v /etc/lb:/etc/lb:ro -v /run/lb:/run/lb \
    -v lb-state:/var/lib/lb lb:0.9.0";

/// Starts a server on the lab's other host, and writes a configuration for it. The checks use
/// another port, so each connection that the server gets comes from a client.
fn configure(host: &Enclosure, listen: &str) -> [TcpListener; 2] {
    let bind = || TcpListener::bind((address::client(1), 0)).unwrap();
    let listeners = host.lab().client().enter(|| [bind(), bind()]);
    let [server, check] = listeners.each_ref().map(|it| it.local_addr().unwrap());
    let text = format!(
        r#"[pool.p]
        server = ["{server}"]
        check = {{ type = "tcp", port = {}, service_port = false, interval = "60s", rise = 1 }}
        [service.s]
        listen = "{listen}"
        pool = "p"
        route = "any""#,
        check.port()
    );
    host.write("/etc/lb/lb.toml", &text);
    listeners[0].set_nonblocking(true).unwrap();
    listeners
}

/// Connects from the other host to `address`, and returns both ends.
fn connect(host: &Enclosure, address: &str, server: &TcpListener) -> [TcpStream; 2] {
    host.wait_for("docker exec lb lb ready --service s");
    let client = host
        .lab()
        .client()
        .enter(|| TcpStream::connect(address))
        .unwrap();
    let (accepted, _) = wait_for(TIMEOUT, || server.accept().ok()).unwrap();
    [client, accepted]
}

#[track_caller]
fn exchange([client, server]: &[TcpStream; 2]) {
    for (mut from, mut to) in [(client, server), (server, client)] {
        to.set_read_timeout(Some(CLIENT_TIMEOUT)).unwrap();
        from.write_all(b"x").unwrap();
        to.read_exact(&mut [0]).unwrap();
    }
}

#[test]
fn the_image_selects_the_data_path_that_its_options_allow() {
    privileged!();
    if !has_programs() {
        return;
    }
    let host = start_docker();
    let [server, _check] = configure(&host, "*:80");
    let capabilities = "--cap-add NET_ADMIN --cap-add SYS_ADMIN";
    let no_privileges = "using the proxy, because the container has no privileges";
    for (options, line) in [
        ("--cap-drop ALL --read-only".to_owned(), no_privileges),
        (
            format!("--user 4711 --read-only {capabilities}"),
            no_privileges,
        ),
        ("--cap-add NET_ADMIN".to_owned(), no_privileges),
        (
            format!("--read-only {capabilities}"),
            "using the kernel path",
        ),
    ] {
        host.run(&format!(
            "docker run -d --name lb -p 80:80 -v /etc/lb:/etc/lb:ro {options} lb:0.9.0"
        ));
        host.wait_for_output("docker logs lb 2>&1", |log| log.contains(line));
        exchange(&connect(
            &host,
            &format!("{}:80", address::BALANCER),
            &server,
        ));
        host.run("docker rm -f -v lb");
    }
    let files = "/etc/ssl/certs/ca-certificates.crt /usr/share/doc/lb/LICENSE-MIT \
                 /usr/share/doc/lb/THIRD-PARTY-LICENSES";
    let texts = host.run(&format!("docker run --rm lb:0.9.0 sh -c 'cat {files}'"));
    assert!(texts.contains("BEGIN CERTIFICATE") && texts.contains("Permission is hereby granted"));
    assert!(texts.contains("\naya-ebpf v") && texts.contains("Tokio Contributors"));
}

#[test]
fn connections_on_the_hosts_network_survive_the_replacement_of_the_container() {
    privileged!();
    if !has_programs() {
        return;
    }
    let host = start_docker();
    let vip = address::WRITE.to_string();
    let [server, _check] = configure(&host, &vip);
    let run = documented(MANUAL, ON_HOST_NETWORK);
    host.run(&format!("{run} run --on-stop leave"));
    let connection = connect(&host, &vip, &server);
    host.wait_for("curl -fsS localhost:8404/healthz");
    host.run(&format!("! curl -s {}:8404/healthz", address::BALANCER));
    host.run("docker stop -t 120 lb && docker rm lb");
    exchange(&connection);

    host.run(run);
    exchange(&connect(&host, &vip, &server));
    exchange(&connection);
    assert!(
        host.run(documented(MANUAL, "docker exec lb lb status"))
            .contains("serving")
    );
    host.run("docker stop -t 120 lb && test ! -e /sys/fs/bpf/lb");
    assert!(
        !host
            .run("ip address")
            .contains(&format!("{}/", address::VIP))
    );
}
