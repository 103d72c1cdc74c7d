//! Tests that monitoring tools for HAProxy work with `lb`. `cargo xtask test tools` unpacks them
//! from Debian's packages.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use lb_tests::balancer::{READ_SERVICE, WRITE_SERVICE};
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::privilege::has_requirements;
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::{Site, WAIT_TIMEOUT};
use crate::monitoring::top::Terminal;

/// The directory with the unpacked packages.
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/monitoring/root");
const NETDATA: &str = "usr/lib/netdata/plugins.d/python.d.plugin";
const EXPORTER: &str = "usr/bin/prometheus-haproxy-exporter";

/// Returns a command that runs an unpacked program with its libraries.
fn tool(path: &str) -> Command {
    let root = Path::new(ROOT);
    let mut command = Command::new(root.join(path));
    let libraries = root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
    let perl = fs::read_dir(libraries.join("perl5")).unwrap();
    let perl = perl.map(|version| version.unwrap().path());
    let perl = perl.chain([root.join("usr/share/perl5")]);
    command
        .env("PERL5LIB", std::env::join_paths(perl).unwrap())
        .env("PYTHONPATH", root.join("usr/lib/python3/dist-packages"))
        .env("LD_LIBRARY_PATH", libraries);
    command
}

/// Runs a tool in the balancer's namespace until it has printed all of these texts.
fn expect_output(site: &Site, command: Command, texts: &[&str]) {
    let name = Path::new(command.get_program()).file_name().unwrap();
    let log = site.lab.run_directory().join(name).with_extension("log");
    let process = site.lab.balancer().spawn(command, &log).unwrap();
    let printed = wait_until(WAIT_TIMEOUT, || {
        let output = process.output();
        texts.iter().all(|text| output.contains(text))
    });
    let output = process.output();
    assert!(printed, "{texts:?} are not all in {log:?}:\n{output}");
}

/// Waits until the statistics contain the open connection. The agent measures the connections once
/// per second.
fn wait_for_measurement(site: &Site) {
    let mut csv = String::new();
    let measured = wait_until(WAIT_TIMEOUT, || {
        csv = site.lb_output(&["stats", "--csv"]);
        csv.lines().any(|line| {
            let fields: Vec<&str> = line.split(',').collect();
            // The open connections, their maximum, and the maximum of the rate.
            fields[..2] == [WRITE_SERVICE, "n1"]
                && [fields[4], fields[5], fields[35]] == ["1", "1", "1"]
        })
    });
    assert!(measured, "{csv}");
}

#[test]
fn monitoring_tools_for_haproxy_show_the_statistics() {
    privileged!();
    let hatop = Path::new(ROOT).join("usr/bin/hatop");
    if !has_requirements(&["tmux", "python3", "perl", hatop.to_str().unwrap()]) {
        return;
    }
    let site = Site::start(|_| {});
    let mut connection = site.connect().unwrap();
    connection.ping().unwrap();
    wait_for_measurement(&site);
    let socket = site.lab.run_directory().join("haproxy.sock");
    let socket = socket.to_str().unwrap();

    let mut munin = tool("usr/share/munin/plugins/haproxy_");
    munin.env("url", "http://127.0.0.1:8404/haproxy-status;csv;norefresh");
    munin.env("MUNIN_LIBDIR", Path::new(ROOT).join("usr/share/munin"));
    expect_output(&site, munin, &["sn1.value 1\n", "sn2.value 0\n"]);

    let mut munin = tool("usr/share/munin/plugins/haproxy_ng");
    munin.env("url", "http://127.0.0.1:8404/haproxy-status;csv;norefresh");
    munin.env("MUNIN_LIBDIR", Path::new(ROOT).join("usr/share/munin"));
    munin.env("MUNIN_CAP_MULTIGRAPH", "1");
    let values = ["n1_scur.value 1\n", "kv-write_ereq.value 0\n"];
    expect_output(&site, munin, &values);

    let mut nagios = tool("usr/lib/nagios/plugins/check_haproxy");
    nagios.args(["-u", "http://127.0.0.1:8404/haproxy?stats;csv"]);
    let values = ["HAPROXY OK", "kv-write (Active: 1/3)", "sess_kv-write=1"];
    expect_output(&site, nagios, &values);

    let mut nagios = tool("usr/lib/nagios/plugins/check_haproxy_stats");
    nagios.args([
        "--socket",
        socket,
        "--proxy",
        READ_SERVICE,
        "--ignore-regex",
        "n1",
    ]);
    expect_output(&site, nagios, &["Check haproxy OK"]);

    let mut exporter = tool(EXPORTER);
    exporter.arg("--haproxy.scrape-uri=http://127.0.0.1:8404/haproxy?stats;csv");
    exporter.arg("--web.listen-address=127.0.0.1:9101");
    let log = site.lab.run_directory().join("exporter.log");
    let _exporter = site.lab.balancer().spawn(exporter, &log).unwrap();
    let mut scrape = Command::new("curl");
    scrape.args([
        "-s",
        "--retry-connrefused",
        "--retry",
        "20",
        "--retry-delay",
        "1",
    ]);
    scrape.arg("http://127.0.0.1:9101/metrics");
    let metrics = [
        "haproxy_exporter_csv_parse_failures_total 0\n",
        "haproxy_server_max_sessions{backend=\"kv-write\",server=\"n1\"} 1\n",
        "haproxy_frontend_max_session_rate{frontend=\"kv-write\"} 1\n",
    ];
    expect_output(&site, scrape, &metrics);

    let directory = site.lab.run_directory().join("netdata");
    fs::create_dir_all(directory.join("python.d")).unwrap();
    let settings = format!("local: {{ socket: '{socket}' }}\n");
    fs::write(directory.join("python.d/haproxy.conf"), settings).unwrap();
    let mut netdata = tool(NETDATA);
    netdata.args(["haproxy", "1"]);
    for variable in ["USER_CONFIG_DIR", "LIB_DIR", "LOCK_DIR"] {
        netdata.env(format!("NETDATA_{variable}"), &directory);
    }
    let stock: PathBuf = Path::new(ROOT).join("usr/lib/netdata/conf.d");
    netdata.env("NETDATA_STOCK_CONFIG_DIR", stock);
    let values = [
        "SET 'frontend_scur_kv-write' = 1\n",
        "SET 'hsup_kv-write' = 1\n",
    ];
    expect_output(&site, netdata, &values);

    let hatop = Terminal::start(&site, &format!("{} -s {socket}", hatop.display()));
    hatop.expect_text(&["Node: lb", ">>> kv-read", "FRONTEND", "OPEN"]);
}

#[test]
fn halog_and_lnav_read_the_connection_log() {
    privileged!();
    let lnav = Path::new(ROOT).join("usr/bin/lnav");
    if !has_requirements(&["halog", lnav.to_str().unwrap()]) {
        return;
    }
    let lab = Lab::new(&Spec::for_test(3)).unwrap();
    let path = lab.run_directory().join("connections.log");
    let site = Site::builder().lab(lab).start_with(|configuration| {
        configuration.top =
            format!("log = {{ connections = \"all\", output = {path:?}, header = \"rfc3164\" }}");
    });
    for _ in 0..3 {
        site.connect().unwrap().ping().unwrap();
    }
    let count = || {
        fs::read_to_string(&path)
            .unwrap_or_default()
            .lines()
            .count()
    };
    assert!(wait_until(WAIT_TIMEOUT, || count() == 3), "{}", count());

    // With these options, `halog` prints the pauses between new connections. The number of pauses
    // depends on the speed of the machine, so only the summary is checked.
    let mut halog = Command::new("halog");
    halog.args(["-ad", "0", "-ac", "1"]);
    halog.stdin(File::open(&path).unwrap());
    let output = halog.output().unwrap();
    let summary = String::from_utf8(output.stderr).unwrap();
    assert!(summary.starts_with("3 lines in"), "{summary}");
    assert!(summary.contains(" 0 parsing errors"), "{summary}");

    let mut lnav = tool("usr/bin/lnav");
    lnav.env("HOME", site.lab.run_directory())
        .env("TERM", "xterm");
    let query = ";select client_ip, server_name, process_name, count(*) from haproxy_log";
    lnav.args(["-n", "-c", query, "-c", ":write-csv-to -"])
        .arg(&path);
    let row = format!("{},n1,lb,3\n", address::client(1));
    expect_output(&site, lnav, &[&row]);
}
