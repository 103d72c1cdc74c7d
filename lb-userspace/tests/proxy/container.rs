//! `lb` as in its container image: the choice of the data path, and a `haproxy.cfg` as the file.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::{fs, slice};

use lb_api::Status;
use lb_config::Hook;
use rustix::process::Signal;

use crate::agent::{Agent, TO_LEADER};
use crate::server::{LEADER, Port, Server};
use crate::{exchange, wait_for, with_timeouts};

/// `admin:secret`, and `admin:wrong`.
const LOGINS: [&str; 2] = ["YWRtaW46c2VjcmV0", "YWRtaW46d3Jvbmc="];

/// Returns an agent for a container, with these lines in place of `hook` and `web`.
fn in_container(server: &Server, lines: &str) -> Agent {
    let mut agent = Agent::new(&[server], &format!("{TO_LEADER}\nmode = \"proxy\""));
    let text = fs::read_to_string(agent.path("lb.toml")).unwrap();
    let rest = text.splitn(3, '\n').last().unwrap();
    // If the check of the privileges is wrong, the agent still attaches to nothing.
    agent.write_file(&format!("interface = \"missing0\"\n{lines}\n{rest}"));
    agent.is_in_image = true;
    agent
}

/// Writes a `haproxy.cfg` for these servers. `lines` end the section of the service.
fn write_haproxy_file(agent: &Agent, servers: &[Server], web: &Port, lines: &str) {
    let servers = servers.iter().zip(1..).map(|(server, number)| {
        let (address, port) = (server.address(), server.check_port);
        format!("server n{number} {address} check port {port} inter 60s\n")
    });
    let (servers, listen, web) = (servers.collect::<String>(), agent.address(), web.address);
    agent.write_file(&format!(
        "listen stats\nbind {web}\nmode http\nstats uri /ha?stats\nstats auth admin:secret
        monitor-uri /ok\nlisten s\nbind {listen}\nmode http\n{servers}{lines}"
    ));
}

/// Returns an agent that is started like HAProxy, and has one server.
fn as_haproxy(server: &Server, web: &Port, lines: &str) -> Agent {
    let mut agent = Agent::new(&[], "");
    write_haproxy_file(&agent, slice::from_ref(server), web, lines);
    agent.is_in_image = true;
    agent.source_option = "--haproxy-config";
    agent
}

/// Returns the status code of a request with these `headers`.
fn status_code(web: SocketAddr, path: &str, headers: &str) -> String {
    let stream = wait_for("the web port", || TcpStream::connect(web).ok());
    let (mut stream, mut start) = (with_timeouts(stream), [0; 12]);
    write!(stream, "GET {path} HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
    stream.read_exact(&mut start).unwrap();
    String::from_utf8_lossy(&start[9..]).into_owned()
}

#[test]
fn a_container_without_privileges_gets_the_proxy_and_accepts_the_names_of_containers() {
    let (server, web) = (Server::new(LEADER), Port::new());
    let mut agent = in_container(&server, &format!("web.listen = \"{}\"", web.address));
    agent.run();
    agent.wait_for_targets(&["n1"]);
    assert_eq!(agent.query::<Status>("status").hook, Hook::None);
    let (client, accepted) = agent.connect(&server);
    agent.lb(&["reload"]);
    exchange(&client, &accepted);
    for (host, code) in [
        ("lb:8404", "200"),
        ("lb.db.svc", "200"),
        ("lb.example", "421"),
    ] {
        let header = format!("Host: {host}");
        assert_eq!(
            status_code(web.address, "/metrics", &header),
            code,
            "{host}"
        );
    }
    assert!(agent.stop(Signal::USR1).success());
    assert_eq!(agent.log().matches("using the proxy, because").count(), 1);
}

#[test]
fn a_file_that_needs_the_kernel_program_never_gets_the_proxy() {
    for line in ["hook = \"tc\"", "cgroup = \"/missing\""] {
        let lines = format!("web.listen = \"none\"\n{line}");
        let log = in_container(&Server::new(LEADER), &lines).run_and_fail();
        assert!(!log.contains("using the proxy"), "{log}");
    }
}

#[test]
fn a_file_of_haproxy_is_reloaded_and_a_rejected_one_changes_nothing() {
    let (servers, web) = ([Server::new(LEADER), Server::new(LEADER)], Port::new());
    let mut agent = as_haproxy(&servers[0], &web, "");
    agent.run();
    agent.wait_for_targets(&["n1"]);
    let (client, accepted) = agent.connect(&servers[0]);

    write_haproxy_file(&agent, &servers, &web, "");
    agent.signal(Signal::USR2);
    agent.wait_for_targets(&["n1", "n2"]);
    write_haproxy_file(&agent, &servers[..1], &web, "redirect scheme https");
    let error = agent.error(&["reload"]);
    assert!(
        error.contains("lb.toml:11: redirect scheme https"),
        "{error}"
    );
    agent.wait_for_targets(&["n1", "n2"]);
    exchange(&client, &accepted);

    assert!(agent.stop(Signal::TERM).success());
    let difference = "lb differs from HAProxy: lb.toml:9: mode http";
    assert!(agent.log().contains(difference));
    assert!(agent.run_and_fail().contains("lb.toml:11: redirect"));
}

#[test]
fn the_web_port_has_the_paths_and_the_login_of_haproxys_page() {
    let (server, web) = (Server::new(LEADER), Port::new());
    let mut agent = as_haproxy(&server, &web, "");
    agent.run();
    let [right, wrong] = LOGINS.map(|login| format!("Authorization: Basic {login}"));
    for (path, header, code) in [
        ("/ha?stats", &*right, "307"),
        ("/", &right, "200"),
        ("/ha?stats;csv", &right, "200"),
        ("/ha?stats;csv", &wrong, "401"),
        ("/metrics", "Accept: */*", "401"),
        ("/ok", "Accept: */*", "200"),
    ] {
        let headers = format!("Host: lb.example\r\n{header}");
        assert_eq!(status_code(web.address, path, &headers), code, "{path}");
    }
}

#[test]
fn the_image_accepts_the_commands_of_the_image_haproxy() {
    let (server, web) = (Server::new(LEADER), Port::new());
    let mut agent = as_haproxy(&server, &web, "");
    assert!(
        agent
            .lb(&["haproxy", "-c", "-f", "lb.toml"])
            .contains("valid")
    );
    assert!(agent.lb(&["-f", "lb.toml", "-c"]).contains("valid"));
    assert_eq!(agent.lb(&["sh", "-c", "echo text"]), "text\n");
    write_haproxy_file(&agent, &[server], &web, "redirect scheme https");
    let error = agent.error(&["haproxy", "-c", "-f", "lb.toml"]);
    assert!(error.starts_with("lb.toml:11: redirect"), "{error}");
    agent.is_in_image = false;
    assert!(agent.error(&["sh", "-c", "true"]).contains("unrecognized"));
}
