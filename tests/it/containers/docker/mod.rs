//! The image and the Compose examples on real Docker.

mod haproxy;
mod image;
mod redis;
mod web;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use lb_tests::containers::{Enclosure, Image, lb_image};
use lb_tests::lab::{Namespace, address};
use serde_json::Value;

/// The timeout of a client's connection.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(180);

/// The image of the examples' web servers, which the tests also use for other containers.
const BUSYBOX: &str = "busybox:1.37";

const MANUAL: &str = "docs/guides/containers.md";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DataPath {
    Proxy,
    Fast,
}

/// Starts Docker, with the image of `lb` and a replacement for busybox.
fn start_docker() -> Enclosure {
    let host = Enclosure::start().unwrap();
    host.start_daemon("dockerd", "dockerd --oom-score-adjust 0");
    let busybox = Image::new(&host).build(BUSYBOX, &["sh"]);
    host.wait_for("docker info");
    let image = lb_image();
    host.run(&format!(
        "docker load -i {image} && docker load -i {busybox}"
    ));
    host
}

/// Returns `command`, after checking that `page` has it as a line of its own.
#[track_caller]
fn documented<'a>(page: &str, command: &'a str) -> &'a str {
    let text = fs::read_to_string(format!("{}/../{page}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    assert!(
        text.contains(&format!("\n{command}\n")),
        "{page} lacks {command}"
    );
    command
}

/// A copy of an example, on a host of its own.
struct Project {
    host: Enclosure,
    example: &'static str,
    /// The name of the Compose service with `lb`.
    service: &'static str,
    path: DataPath,
}

impl Project {
    fn new(example: &'static str, service: &'static str, path: DataPath) -> Self {
        let host = start_docker();
        host.run("mkdir /var/examples && cp -r examples/compose-* /var/examples");
        Self {
            host,
            example,
            service,
            path,
        }
    }

    fn script(&self, script: &str) -> String {
        let files = match self.path {
            DataPath::Proxy => "compose.yaml",
            DataPath::Fast => "compose.yaml:../compose-web/fast-path.yaml",
        };
        format!(
            "cd /var/examples/{}\nexport COMPOSE_FILE={files}\n{script}",
            self.example
        )
    }

    /// Runs a script in the project's directory.
    #[track_caller]
    fn run(&self, script: &str) -> String {
        self.host.run(&self.script(script))
    }

    /// Runs a command of the example's README.
    #[track_caller]
    fn follow(&self, command: &str) -> String {
        self.run(self.documented(command))
    }

    #[track_caller]
    fn documented<'a>(&self, command: &'a str) -> &'a str {
        documented(&format!("examples/{}/README.md", self.example), command)
    }

    #[track_caller]
    fn wait_for(&self, script: &str) -> String {
        self.host.wait_for(&self.script(script))
    }

    /// Starts the containers, and checks the data path.
    fn up(&self) {
        self.follow("docker compose up -d --wait");
        let (line, is_proxy) = match self.path {
            DataPath::Proxy => ("using the proxy, because", true),
            DataPath::Fast => ("using the kernel path, because", false),
        };
        self.wait_for_log(line);
        let status = self.wait_for_status(|_| true);
        assert_eq!(status["hook"] == "none", is_proxy, "{status}");
    }

    /// Returns the name of the first container of a Compose service.
    fn container(&self, service: &str) -> String {
        format!("{}-{service}-1", self.example)
    }

    #[track_caller]
    fn wait_for_log(&self, text: &str) {
        let script = format!("docker logs {} 2>&1", self.container(self.service));
        self.host.wait_for_output(&script, |log| log.contains(text));
    }

    #[track_caller]
    fn wait_for_status(&self, condition: impl Fn(&Value) -> bool) -> Value {
        let script = format!(
            "docker exec {} lb status --json",
            self.container(self.service)
        );
        let parse = |text: &str| serde_json::from_str(text).unwrap();
        parse(
            &self
                .host
                .wait_for_output(&script, |text| condition(&parse(text))),
        )
    }

    /// Runs a script in a new container on the project's network.
    #[track_caller]
    fn in_neighbour(&self, image: &str, script: &str) -> String {
        let network = format!("{}_default", self.example);
        self.run(&format!(
            "docker run --rm --network {network} {image} sh -ec '{script}'"
        ))
    }

    /// Returns the addresses of the running containers of a Compose service, sorted.
    fn addresses(&self, service: &str) -> Vec<Ipv4Addr> {
        let filter = format!("label=com.docker.compose.service={service}");
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        let lines = self.run(&format!(
            "docker ps -q -f {filter} | xargs docker inspect -f '{format}'"
        ));
        let mut addresses: Vec<Ipv4Addr> =
            lines.lines().map(|line| line.parse().unwrap()).collect();
        addresses.sort();
        addresses
    }

    /// Returns another host, and the address at which it reaches a published port.
    fn other_host(&self, port: u16) -> (&Namespace, SocketAddr) {
        (self.host.lab().client(), (address::BALANCER, port).into())
    }

    /// Checks that a stop ends `lb` by its signal, and not by SIGKILL after the timeout.
    fn stop(&self) {
        let (service, container) = (self.service, self.container(self.service));
        self.run(&format!("docker compose stop -t 120 {service}"));
        let code = self.run(&format!(
            "docker inspect -f '{{{{.State.ExitCode}}}}' {container}"
        ));
        assert_eq!(code.trim(), "0");
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        if thread::panicking() {
            let script = self.script("docker compose ps -a; docker compose logs --tail 40");
            eprintln!(
                "{}",
                String::from_utf8_lossy(&self.host.try_run(&script).stdout)
            );
        }
    }
}

/// Calls `request` in `namespace` again and again while `work` runs, and returns its results. The
/// first call ends before `work` begins, and the last one begins after `work` has ended.
fn during<T: Send>(
    namespace: &Namespace,
    request: impl Fn() -> T + Sync,
    work: impl FnOnce(),
) -> Vec<T> {
    let mut results = vec![namespace.enter(&request)];
    let (running, stopped) = mpsc::channel::<()>();
    thread::scope(|scope| {
        let (results, request) = (&mut results, &request);
        scope.spawn(move || {
            namespace.enter(move || {
                let timeout = Err(mpsc::RecvTimeoutError::Timeout);
                while stopped.recv_timeout(Duration::from_millis(50)) == timeout {
                    results.push(request());
                }
                results.push(request());
            });
        });
        // A panic drops the sender, too.
        let _running = running;
        work();
    });
    results
}
