//! The example `examples/compose-haproxy`: a project for HAProxy with another image.

use lb_tests::containers::has_programs;
use lb_tests::privileged;

use super::{BUSYBOX, DataPath, MANUAL, Project, documented};

/// Other ways in which Compose files start HAProxy.
const OTHER_START: &str = r#"services:
  haproxy:
    user: haproxy
    read_only: true
    cap_drop: [ALL]
    stop_signal: SIGUSR1
    volumes: ["./haproxy.cfg:/etc/haproxy/other.cfg:ro"]
    command: [sh, -c, "exec haproxy -W -db -f /etc/haproxy/other.cfg"]
"#;

#[test]
fn the_image_replaces_that_of_haproxy() {
    privileged!();
    if !has_programs() {
        return;
    }
    let project = Project::new("compose-haproxy", "haproxy", DataPath::Proxy);
    let check = r#"docker run --rm -v "$PWD:/usr/local/etc/haproxy:ro" lb:0.9.0 check"#;
    let check = documented(MANUAL, check).replace("--rm", "--rm -e STATS_PASSWORD=a");
    assert!(project.run(&check).contains("haproxy.cfg: valid"));
    project.up();
    project.wait_for_round_robin(2);
    assert!(project.follow("curl localhost:8080").starts_with("web "));
    let table = project.follow("curl -u admin:secret 'localhost:7000/haproxy?stats;csv'");
    assert!(table.starts_with("# pxname,svname"), "{table}");
    let page = project.run("curl -fsSL -u admin:secret localhost:7000/haproxy?stats");
    assert!(page.contains("<html"), "{page}");
    let refusal = project.in_neighbour(BUSYBOX, "! wget -qO- http://haproxy:7000/ 2>&1");
    assert!(refusal.contains("401"), "{refusal}");
    let log = project.follow("docker compose logs haproxy");
    assert_eq!(log.matches("differs from HAProxy").count(), 1, "{log}");
    project.scale_up_and_down();

    // The container only sees changes that keep the file's inode.
    project.run("cp haproxy.cfg original && echo '    redirect scheme https' >> haproxy.cfg");
    project.wait_for_status(|status| status["reload_error"].is_string());
    project.wait_for_round_robin(2);
    project.run("sed 's/frontend http/frontend site/' original > haproxy.cfg");
    project.run("docker compose kill -s HUP haproxy");
    project.wait_for_status(|status| status["services"][0]["name"] == "site");
    project.stop();

    let file = "/var/examples/compose-haproxy/other.yaml";
    project.host.write(file, OTHER_START);
    project.run("docker compose -f compose.yaml -f other.yaml up -d --wait");
    project.wait_for_log("path=/etc/haproxy/other.cfg");
    project.wait_for_round_robin(2);
    project.stop();
}
