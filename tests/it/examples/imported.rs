//! Runs HAProxy or nginx beside `lb`. `lb` uses the configuration that `lb import` creates from the
//! other program's file. Clients must reach the same servers through both load balancers, before
//! and after a server fails, and the same sessions must end.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lb_tests::balancer::{Balancer, Status};
use lb_tests::fake::Server;
use lb_tests::lab::{Lab, NIC, Process, Spec, address};
use lb_tests::privilege::has_requirements;
use lb_tests::wait::{pause, wait_until};
use lb_tests::{binaries, privileged};

use crate::fixture::WAIT_TIMEOUT;

/// Number of servers.
const NODES: usize = 3;
/// Number of connections to find out which servers a service uses. The servers get connections in
/// turn.
const CONNECTIONS: usize = 2 * NODES;
/// The replica that Patroni reports as synchronous.
const SYNCHRONOUS_NODE: usize = 3;
/// The client's request for the ID of the server.
const NODE_QUERY: &str = "whoami";

/// The load balancer that is compared with `lb`.
#[derive(Clone, Copy)]
enum Program {
    HaProxy,
    Nginx,
}

impl Program {
    const fn name(self) -> &'static str {
        match self {
            Self::HaProxy => "haproxy",
            Self::Nginx => "nginx",
        }
    }

    /// Returns the whole configuration for the text of a [`File`].
    fn configuration(self, text: &str) -> String {
        match self {
            Self::HaProxy => format!("{HAPROXY_DEFAULTS}{text}"),
            Self::Nginx => format!("{NGINX_SETTINGS}stream {{{text}}}\n"),
        }
    }

    /// Returns a configuration that leaves the VIP's ports to `lb`.
    fn on_own_address(self, configuration: &str) -> String {
        match self {
            Self::HaProxy => super::haproxy_comparison::without_wildcards(configuration),
            Self::Nginx => {
                configuration.replace("listen ", &format!("listen {}:", address::BALANCER))
            }
        }
    }

    fn command(self, path: &Path) -> Command {
        let mut command = Command::new(self.name());
        match self {
            Self::HaProxy => command.args(["-db", "-f"]),
            // The prefix is the directory of the PID file.
            Self::Nginx => {
                let directory = path.parent().unwrap();
                command
                    .arg("-p")
                    .arg(directory)
                    .args(["-e", "stderr", "-c"])
            }
        };
        command.arg(path);
        command
    }
}

/// A typical configuration, and what it does.
struct File {
    name: &'static str,
    text: &'static str,
    /// The ports of the servers.
    ports: &'static [u16],
    /// The port of each service, with the servers that clients reach before and after node 1 fails.
    services: &'static [(u16, &'static [usize], &'static [usize])],
    /// True if node 1 closes its ports when it fails, instead of only failing its health checks.
    closes_ports: bool,
    /// True if sessions with node 1 end when it fails.
    ends_sessions: bool,
}

const HAPROXY_FILES: [File; 7] = [
    File {
        name: "kinds-of-replicas",
        text: "
defaults
    mode tcp
    timeout connect 4s
    default-server check port 8008 inter 200ms on-marked-down shutdown-sessions
listen primary
    bind *:5000
    option httpchk OPTIONS /primary
    server pg1 10.87.0.11:5432
    server pg2 10.87.0.12:5432
    server pg3 10.87.0.13:5432
listen sync
    bind *:5001
    option httpchk OPTIONS /sync
    server pg1 10.87.0.11:5432
    server pg2 10.87.0.12:5432
    server pg3 10.87.0.13:5432
listen replicas
    bind *:5002
    option httpchk OPTIONS /replica
    server pg1 10.87.0.11:5432
    server pg2 10.87.0.12:5432
    server pg3 10.87.0.13:5432
",
        ports: &[5432, 8008],
        services: &[(5000, &[1], &[2]), (5001, &[3], &[3]), (5002, &[2, 3], &[3])],
        closes_ports: false,
        ends_sessions: true,
    },
    File {
        name: "patroni",
        text: "
listen primary
    bind *:5000
    option httpchk OPTIONS /primary
    http-check expect status 200
    default-server inter 200ms fall 3 rise 2 on-marked-down shutdown-sessions
    server pg1 10.87.0.11:5432 maxconn 100 check port 8008
    server pg2 10.87.0.12:5432 maxconn 100 check port 8008
    server pg3 10.87.0.13:5432 maxconn 100 check port 8008
listen replicas
    bind *:5001
    option httpchk OPTIONS /replica
    http-check expect status 200
    default-server inter 200ms fall 3 rise 2 on-marked-down shutdown-sessions
    server pg1 10.87.0.11:5432 maxconn 100 check port 8008
    server pg2 10.87.0.12:5432 maxconn 100 check port 8008
    server pg3 10.87.0.13:5432 maxconn 100 check port 8008
",
        ports: &[5432, 8008],
        services: &[(5000, &[1], &[2]), (5001, &[2, 3], &[3])],
        closes_ports: false,
        ends_sessions: true,
    },
    File {
        name: "redis",
        text: "
frontend redis
    bind *:6379 name redis
    default_backend redis
backend redis
    option tcp-check
    tcp-check connect
    tcp-check send PING\\r\\n
    tcp-check expect string +PONG
    tcp-check send info\\ replication\\r\\n
    tcp-check expect string role:master
    tcp-check send QUIT\\r\\n
    tcp-check expect string +OK
    server r1 10.87.0.11:6379 check inter 200ms
    server r2 10.87.0.12:6379 check inter 200ms
    server r3 10.87.0.13:6379 check inter 200ms
",
        ports: &[6379],
        services: &[(6379, &[1], &[2])],
        closes_ports: false,
        ends_sessions: false,
    },
    File {
        name: "galera",
        text: "
listen galera
    bind *:3306
    balance leastconn
    option httpchk
    default-server port 9200 inter 200ms downinter 500ms rise 3 fall 2 on-marked-down shutdown-sessions
    server db1 10.87.0.11:3306 check
    server db2 10.87.0.12:3306 check backup
    server db3 10.87.0.13:3306 check backup
",
        ports: &[3306, 9200],
        services: &[(3306, &[1], &[2])],
        closes_ports: false,
        ends_sessions: true,
    },
    File {
        name: "rabbitmq",
        text: "
listen rabbitmq
    bind *:5672
    balance roundrobin
    option clitcpka
    server mq1 10.87.0.11:5672 check inter 200ms rise 2 fall 3
    server mq2 10.87.0.12:5672 check inter 200ms rise 2 fall 3
    server mq3 10.87.0.13:5672 check inter 200ms rise 2 fall 3
",
        ports: &[5672],
        services: &[(5672, &[1, 2, 3], &[2, 3])],
        closes_ports: true,
        ends_sessions: false,
    },
    File {
        name: "kubernetes",
        text: "
frontend apiserver
    bind *:6443
    option tcplog
    default_backend apiserver
backend apiserver
    option tcp-check
    balance roundrobin
    default-server inter 200ms downinter 5s rise 2 fall 2 maxconn 250 maxqueue 256 weight 100
    server master1 10.87.0.11:6443 check
    server master2 10.87.0.12:6443 check
    server master3 10.87.0.13:6443 check
",
        ports: &[6443],
        services: &[(6443, &[1, 2, 3], &[2, 3])],
        closes_ports: true,
        ends_sessions: false,
    },
    File {
        name: "etcd",
        text: "
listen etcd
    bind *:2379
    option httpchk GET /health
    http-check expect rstring \"true\"
    timeout check 5s
    server etcd1 10.87.0.11:2379 check inter 200ms fall 3
    server etcd2 10.87.0.12:2379 check inter 200ms fall 3
    server etcd3 10.87.0.13:2379 check inter 200ms fall 3
",
        ports: &[2379],
        services: &[(2379, &[1, 2, 3], &[2, 3])],
        closes_ports: false,
        ends_sessions: false,
    },
];

/// Files in which node 1 fails for fewer than `fall` checks. `fall` is not reached within
/// [`WAIT_TIMEOUT`].
const SHORT_FAILURES: [File; 4] = [
    File {
        name: "two-spare-writers",
        text: "
listen write
    bind *:3306
    default-server check inter 500ms fall 1000
    server db1 10.87.0.11:3306
    server db2 10.87.0.12:3306 backup
    server db3 10.87.0.13:3306 backup
",
        ports: &[3306],
        services: &[(3306, &[1], &[])],
        closes_ports: true,
        ends_sessions: false,
    },
    File {
        name: "one-spare-writer",
        text: "
listen write
    bind *:3306
    default-server check inter 500ms fall 1000
    server db1 10.87.0.11:3306
    server db2 10.87.0.12:3306 backup
",
        ports: &[3306],
        services: &[(3306, &[1], &[])],
        closes_ports: true,
        ends_sessions: false,
    },
    File {
        name: "closed-listener",
        text: "
listen broker
    bind *:5672
    option redispatch
    default-server check inter 500ms fall 1000 on-marked-down shutdown-sessions
    server mq1 10.87.0.11:5672
    server mq2 10.87.0.12:5672
",
        ports: &[5672],
        services: &[(5672, &[1, 2], &[2])],
        closes_ports: true,
        ends_sessions: false,
    },
    File {
        name: "leader-without-role",
        text: "
listen write
    bind *:5000
    option httpchk OPTIONS /primary
    default-server check port 8008 inter 500ms fall 1000 on-marked-down shutdown-sessions
    server pg1 10.87.0.11:5432
    server pg2 10.87.0.12:5432
",
        ports: &[5432, 8008],
        services: &[(5000, &[1], &[])],
        closes_ports: false,
        ends_sessions: false,
    },
];

/// The settings that all HAProxy files share.
const HAPROXY_DEFAULTS: &str = "
global
    log /dev/log local0
defaults
    mode tcp
    log global
    retries 2
    timeout connect 4s
    timeout client 30m
    timeout server 30m
";

const NGINX_FILES: [File; 2] = [
    File {
        name: "kubernetes",
        text: "
    upstream apiserver {
        server 10.87.0.11:6443 max_fails=3 fail_timeout=30s;
        server 10.87.0.12:6443 max_fails=3 fail_timeout=30s;
        server 10.87.0.13:6443 max_fails=3 fail_timeout=30s;
    }
    server {
        listen 6443;
        proxy_connect_timeout 1s;
        proxy_timeout 10m;
        proxy_pass apiserver;
    }
",
        ports: &[6443],
        services: &[(6443, &[1, 2, 3], &[2, 3])],
        closes_ports: true,
        ends_sessions: false,
    },
    File {
        name: "mysql",
        text: "
    upstream write {
        server 10.87.0.11:3306;
        server 10.87.0.12:3306 backup;
    }
    upstream read {
        least_conn;
        server 10.87.0.12:3306;
        server 10.87.0.13:3306;
    }
    server { listen 3306 so_keepalive=on; proxy_pass write; }
    server { listen 3307; proxy_pass read; allow 10.87.0.0/16; deny all; }
",
        ports: &[3306],
        services: &[(3306, &[1], &[2]), (3307, &[2, 3], &[2, 3])],
        closes_ports: true,
        ends_sessions: false,
    },
];

/// The settings of nginx's process.
const NGINX_SETTINGS: &str = "
load_module /usr/lib/nginx/modules/ngx_stream_module.so;
daemon off;
master_process off;
pid nginx.pid;
events {}
";

/// The state that the servers report.
struct Cluster {
    leader: usize,
    failed: Option<usize>,
}

type SharedCluster = Arc<Mutex<Cluster>>;

fn lock(cluster: &SharedCluster) -> MutexGuard<'_, Cluster> {
    cluster.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Answers clients and health checks as node `id`: lines of Redis's protocol, or HTTP requests.
fn serve(stream: TcpStream, id: usize, cluster: &SharedCluster) -> io::Result<()> {
    let mut writer = stream.try_clone()?;
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    while reader.read_line(&mut line)? > 0 {
        // `lb` sends Redis's commands as arrays: a line with a length, and a line with a word.
        if let Some(count) = line.strip_prefix('*') {
            let count: usize = count.trim().parse().map_err(io::Error::other)?;
            let words = reader.by_ref().lines().skip(1).step_by(2).take(count);
            line = words.collect::<io::Result<Vec<_>>>()?.join(" ");
        }
        let (is_leader, is_healthy) = {
            let cluster = lock(cluster);
            (cluster.leader == id, cluster.failed != Some(id))
        };
        let words: Vec<&str> = line.split_whitespace().collect();
        let answer = match words[..] {
            [NODE_QUERY] => format!("{id}\n"),
            ["PING"] => "+PONG\r\n".to_owned(),
            ["info" | "INFO", "replication"] => {
                let role = if is_leader { "master" } else { "slave" };
                let text = format!("# Replication\r\nrole:{role}\r\nconnected_slaves:0\r\n");
                format!("${}\r\n{text}\r\n", text.len())
            }
            ["INFO", _] => "$0\r\n\r\n".to_owned(),
            ["QUIT"] => "+OK\r\n".to_owned(),
            [_, path, _] if path.starts_with('/') => {
                let has_role = match path {
                    "/primary" => is_leader,
                    "/replica" => !is_leader,
                    "/sync" => !is_leader && id == SYNCHRONOUS_NODE,
                    _ => true,
                };
                let (status, role) = (
                    if has_role && is_healthy {
                        "200 OK"
                    } else {
                        "503 Unavailable"
                    },
                    if is_leader { "primary" } else { "replica" },
                );
                let body = format!(
                    r#"{{"role":"{role}","timeline":{},"health":"{is_healthy}"}}"#,
                    lock(cluster).leader
                );
                let length = body.len();
                format!(
                    "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
                )
            }
            // HTTP headers.
            _ => String::new(),
        };
        writer.write_all(answer.as_bytes())?;
        line.clear();
    }
    Ok(())
}

/// Sends a request on an open connection. Returns the ID of the server.
fn ask(mut stream: &TcpStream) -> io::Result<usize> {
    stream.write_all(format!("{NODE_QUERY}\n").as_bytes())?;
    let mut answer = [0; 2];
    stream.read_exact(&mut answer)?;
    Ok(usize::from(answer[0] - b'0'))
}

fn connect(target: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&target, Duration::from_secs(2))?;
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    Ok(stream)
}

/// The other load balancer and `lb` in front of the same servers.
struct Comparison<'a> {
    lab: &'a Lab,
    file: &'a File,
    // Dropped before the lab.
    balancer: Balancer,
    other: Process,
}

/// The addresses of the other load balancer and `lb`.
const BALANCERS: [Ipv4Addr; 2] = [address::BALANCER, address::VIP];

impl<'a> Comparison<'a> {
    fn start(lab: &'a Lab, program: Program, file: &'a File) -> Self {
        let path = lab.run_directory().join(format!("{}.cfg", file.name));
        let configuration = program.configuration(file.text);
        fs::write(&path, &configuration).unwrap();
        let [own_path, log] = ["own", "log"].map(|extension| path.with_extension(extension));
        fs::write(&own_path, program.on_own_address(&configuration)).unwrap();
        let other = lab
            .balancer()
            .spawn_server(program.command(&own_path), &log);
        let other = other.unwrap();
        let mut import = Command::new(binaries::find("lb").unwrap());
        import.arg("import").arg(&path);
        import.args(["--interface", NIC, "--address", &address::VIP.to_string()]);
        let import = import.output().unwrap();
        // `lb import` only succeeds if it has no difference in behavior to warn about.
        assert!(import.status.success(), "{}: {import:?}", file.name);
        let toml = String::from_utf8(import.stdout).unwrap();
        let mut balancer = Balancer::with_configuration(lab, &toml).unwrap();
        balancer.start_process().unwrap();
        let is_serving = |status: &Status| {
            let mut services = status.services.iter();
            services.all(|service| !service.targets.is_empty())
        };
        let served = balancer.wait_for_status("waiting for all services", WAIT_TIMEOUT, is_serving);
        served.unwrap();
        Self {
            lab,
            file,
            balancer,
            other,
        }
    }

    /// Waits until clients of each service reach the expected servers through both balancers.
    fn expect_servers(&self, expected: impl Fn(usize) -> &'static [usize]) {
        for (index, (port, ..)) in self.file.services.iter().enumerate() {
            let expected = BTreeSet::from_iter(expected(index).iter().copied());
            for balancer in BALANCERS {
                let mut found = Ok(BTreeSet::new());
                let is_expected = wait_until(WAIT_TIMEOUT, || {
                    found = self.servers((balancer, *port).into());
                    found.as_ref().is_ok_and(|found| *found == expected)
                });
                assert!(
                    is_expected,
                    "{}: port {port} of {balancer} reaches {found:?}, not {expected:?}\n{}\n{}",
                    self.file.name,
                    self.balancer.output(),
                    self.other.output()
                );
            }
        }
    }

    fn servers(&self, target: SocketAddr) -> io::Result<BTreeSet<usize>> {
        let client = self.lab.client();
        client.enter(|| {
            let answers = (0..CONNECTIONS).map(|_| ask(&connect(target)?));
            answers.collect()
        })
    }

    /// Opens a session with node 1 through each balancer.
    fn open_sessions(&self) -> Vec<TcpStream> {
        let (port, ..) = self.file.services[0];
        let open = |balancer: Ipv4Addr| {
            let mut sessions = (0..CONNECTIONS).map(|_| connect((balancer, port).into()).unwrap());
            sessions.find(|session| ask(session).unwrap() == 1).unwrap()
        };
        let client = self.lab.client();
        client.enter(|| BALANCERS.into_iter().map(open).collect())
    }
}

#[test]
fn imported_files_have_the_same_traffic_as_haproxy() {
    privileged!();
    compare(Program::HaProxy, &HAPROXY_FILES);
}

#[test]
fn imported_files_have_the_same_traffic_as_nginx() {
    privileged!();
    compare(Program::Nginx, &NGINX_FILES);
}

#[test]
fn a_failure_below_fall_ends_no_session_and_selects_no_backup() {
    privileged!();
    if !has_requirements(&[Program::HaProxy.name()]) {
        return;
    }
    let lab = Lab::new(&Spec::for_test(NODES)).unwrap();
    for file in &SHORT_FAILURES {
        let cluster = Arc::new(Mutex::new(Cluster {
            leader: 1,
            failed: None,
        }));
        let start = |id| start_node(&lab, file, id, &cluster);
        let mut nodes: Vec<Vec<Server>> = (1..=NODES).map(start).collect();
        let comparison = Comparison::start(&lab, Program::HaProxy, file);
        let (port, before, during) = file.services[0];
        comparison.expect_servers(|_| before);
        let sessions = comparison.open_sessions();

        lock(&cluster).failed = Some(1);
        if file.closes_ports {
            nodes[0].clear();
        }
        let has_failed_check = || {
            let status = comparison.balancer.lb(&["status"]);
            status.is_ok_and(|status| status.contains("L4CON") || status.contains("L7STS"))
        };
        assert!(wait_until(WAIT_TIMEOUT, has_failed_check), "{}", file.name);
        let target = (address::VIP, port).into();
        let reached: BTreeSet<usize> = lab.client().enter(|| {
            let answers = (0..CONNECTIONS).map(|_| ask(&connect(target)?));
            answers.filter_map(io::Result::ok).collect()
        });
        let output = || format!("{}\n{}", file.name, comparison.balancer.output());
        assert!(
            reached.iter().all(|id| during.contains(id)),
            "{reached:?}: {}",
            output()
        );

        lock(&cluster).failed = None;
        if file.closes_ports {
            nodes[0] = start(1);
        }
        comparison.expect_servers(|_| before);
        // HAProxy's session is not tested: it ends if the server fails before its first check.
        assert_eq!(ask(&sessions[1]).ok(), Some(1), "{}", output());
    }
}

/// Starts the servers of node `id`, one for each port.
fn start_node(lab: &Lab, file: &File, id: usize, cluster: &SharedCluster) -> Vec<Server> {
    let servers = file.ports.iter().map(|port| {
        let cluster = Arc::clone(cluster);
        let serve = move |stream| serve(stream, id, &cluster);
        Server::start(lab.node(id), (address::node(id), *port), serve).unwrap()
    });
    servers.collect()
}

/// Compares the traffic through `program` and `lb`, before and after node 1 fails.
fn compare(program: Program, files: &[File]) {
    if !has_requirements(&[program.name()]) {
        return;
    }
    let lab = Lab::new(&Spec::for_test(NODES)).unwrap();
    for file in files {
        let cluster = Arc::new(Mutex::new(Cluster {
            leader: 1,
            failed: None,
        }));
        let start = |id| start_node(&lab, file, id, &cluster);
        let mut nodes: Vec<Vec<Server>> = (1..=NODES).map(start).collect();
        let comparison = Comparison::start(&lab, program, file);
        comparison.expect_servers(|service| file.services[service].1);
        let sessions = comparison.open_sessions();

        *lock(&cluster) = Cluster {
            leader: 2,
            failed: Some(1),
        };
        if file.closes_ports {
            nodes[0].clear();
        }
        comparison.expect_servers(|service| file.services[service].2);
        // Leave time for an unexpected reset to arrive.
        pause(Duration::from_millis(300));
        let answers: Vec<io::Result<usize>> = sessions.iter().map(ask).collect();
        // Unlike HAProxy, `lb` always resets the writers of a replaced leader, whose writes would be lost.
        let ends = [
            file.ends_sessions,
            file.ends_sessions || file.name == "redis",
        ];
        assert!(
            answers.iter().map(Result::is_err).eq(ends),
            "{}: {answers:?}\n{}",
            file.name,
            comparison.balancer.output()
        );
    }
}
