//! Tests which dropped lines make the result invalid.

use lb_config::Config;
use lb_import::{ImportOptions, InputFile, import, import_directly};

const SERVERS: &str = "server a 10.0.0.1:80 check\n server b 10.0.0.2:80 check";

fn inputs(text: &str) -> Vec<InputFile> {
    let (path, bytes) = ("a".into(), text.into());
    vec![InputFile { path, bytes }]
}

/// Compares the validity of the file that `file` returns for each of these lines.
#[track_caller]
fn expect(file: impl Fn(&str) -> String, invalid: &[&str], harmless: &[&str]) {
    let invalid = invalid.iter().map(|line| (line, true));
    for (line, is_invalid) in invalid.chain(harmless.iter().map(|line| (line, false))) {
        let text = file(line);
        let result = import(inputs(&text), &ImportOptions::default()).unwrap();
        let output = result.guard + &result.text;
        assert_eq!(
            Config::parse(&output).is_err(),
            is_invalid,
            "{line}\n{output}"
        );
        // Removing the guard is enough.
        Config::parse(&result.text).unwrap_or_else(|it| panic!("{it:?}\n{output}"));
        assert!(
            !is_invalid || import_directly(inputs(&text), [].into()).is_err(),
            "{line}"
        );
    }
}

fn listen(mode: &str, line: &str) -> String {
    format!("listen a\n bind :80\n mode {mode}\n {SERVERS}\n {line}\n")
}

#[test]
fn haproxy_lines_for_connections() {
    let invalid = [
        "xyzzy on",
        "option xyzzy",
        "tcp-request content reject if { src -f /missing }",
        "tcp-request connection reject if { src_conn_rate gt 10 }",
        "tcp-request connection expect-proxy layer4",
        "tcp-request content lua.check",
        "tcp-request content switch-mode http",
        "tcp-request connection reject if { src \"$MISSING\" }",
        "tcp-response content reject if { res.len gt 9 }",
        "filter spoe engine waf config waf.conf",
        "use-server a unless { src 10.0.0.0/8 }",
        "monitor-net 10.9.0.0/16",
        "source 0.0.0.0 usesrc clientip",
        ".if enabled(SPLICE)\n.else\n tcp-request connection reject\n.endif",
        "listen b from missing\n bind :81\n server a 10.0.0.1:81",
        "bind :81 ssl crt a.pem",
        "bind :81 interface eth1",
        "bind :81 namespace inner",
        "bind :81 tcp-md5sig secret",
        "bind :81 accept-netscaler-cip 1",
        "bind :81 xyzzy",
        "server c 10.0.0.3:80 check ssl verify none",
        "server c 10.0.0.3:80 check check-ssl verify none",
        "server c 10.0.0.3:80 check crl-file a.crl",
        "server c 10.0.0.3:80 check send-proxy",
        "server c 10.0.0.3:80 check socks4 10.0.0.9:1080",
        "server c 10.0.0.3:80 check source 0.0.0.0 interface wg0",
        "server c 10.0.0.3:80 check xyzzy 1",
        "global\n xyzzy 1",
        "global\n harden.reject-privileged-ports.tcp on",
    ];
    let harmless = [
        "tcp-request connection reject unless { src 10.0.0.0/8 }",
        "tcp-request content set-var(txn.a) src",
        "tcp-request inspect-delay 5s",
        "use-server a if { srv_is_up(a) } { nbsrv(a) ge 2 }",
        "balance uri",
        "option external-check",
        "no option httpchk",
        "rate-limit sessions 10",
        "timeout client 3o",
        "log \"$MISSING\" local0",
        "bind :81 name b tfo backlog 9 defer-accept",
        "server c 10.0.0.3:80 check addr 10.0.0.9 minconn 1 pool-max-conn 2 init-addr none",
        // These have no effect in `mode tcp`.
        "option forwardfor header X-Real-IP",
        "http-request deny",
        "global\n chroot /var/lib/haproxy\n user haproxy\n daemon\n nbthread 2\n tune.bufsize 9999",
        "global\n ssl-default-bind-options ssl-min-ver TLSv1.2\n stats timeout 30s\n log-tag a",
        "userlist users\n user a insecure-password b",
    ];
    expect(|line| listen("tcp", line), &invalid, &harmless);
}

#[test]
fn haproxy_lines_for_requests() {
    let invalid = [
        "http-request deny if { path_beg /admin }",
        "http-request auth unless { http_auth(users) }",
        "http-request return content-type text/plain string no status 403 if { path_beg /admin }",
        "http-request redirect location /login unless { src 10.0.0.9 }",
        "http-request use-service lua.deny if { path /admin }",
        "http-request set-path /public%[path]",
        "http-request del-header X-User",
        "http-request set-header X-Real-IP %[src]",
        "http-request set-header X-Forwarded-Proto http",
        "http-request set-header X-Forwarded-For %[src] if { path /a }",
        "http-request set-header X-Forwarded-For %[req.hdr(cf-connecting-ip)]",
        "option forwardfor header X-Real-IP",
        "option forwardfor\n option redis-check",
        "option forwarded",
        "option http-restrict-req-hdr-names reject",
        "http-response deny if { status 500 }",
        "redirect scheme https",
        "reqideny ^GET\\ /admin",
        "server c 10.0.0.3:80 check proto fcgi",
    ];
    let harmless = [
        "http-request deny unless { src 10.0.0.0/8 }",
        "option forwardfor except 127.0.0.0/8",
        "http-request set-header X-Forwarded-For %[src]",
        "cookie ID insert",
        "compression algo gzip",
        "errorfile 503 /etc/haproxy/503.http",
        "http-request set-var(txn.a) path",
        "http-request capture req.hdr(host) len 9",
        "http-request use-service prometheus-exporter if { path /metrics }",
        "stats uri /stats\n stats auth a:b",
        "monitor-uri /ok",
    ];
    expect(|line| listen("http", line), &invalid, &harmless);
}

#[test]
fn haproxy_rules_for_backends() {
    let file = |rules: &str| {
        format!(
            "defaults\n mode http\nfrontend f\n bind :80\n acl office src 10.0.0.0/8\n {rules}
            backend all\n {SERVERS}
            backend same\n balance first\n {SERVERS}
            backend leader\n option httpchk GET /primary\n {SERVERS}
            backend guarded\n http-request deny unless {{ src 10.0.0.0/8 }}\n {SERVERS}
            backend other\n server c 10.0.0.3:80 check
            backend off\n disabled\n {SERVERS}
            backend parked\n default-server weight 0\n {SERVERS}
            backend closed\n http-request deny
            backend forbidden\n http-request return status 403
            backend page\n stats enable"
        )
    };
    let invalid = [
        "use_backend closed if { path_beg /admin }\n default_backend all",
        "use_backend forbidden if { path_beg /admin }\n default_backend all",
        "use_backend guarded if { path_beg /admin }\n default_backend all",
        "use_backend other if { path_beg /admin }\n default_backend all",
        "use_backend off if { path_beg /admin }\n default_backend all",
        "use_backend parked if { path_beg /admin }\n default_backend all",
        "use_backend same if !office\n default_backend all",
        "use_backend page unless office\n default_backend all",
        "use_backend leader if { hdr(x-token) a }\n default_backend all",
        "use_backend leader if { path /a }\n default_backend guarded",
        // No backend gets the other methods or paths.
        "use_backend all if METH_GET\n use_backend leader if METH_POST",
        "use_backend all if { path /a }\n use_backend leader if { path /b }",
        // The rules of a fallback, and a rule behind it.
        "use_backend guarded if { nbsrv(other) lt 1 }\n default_backend other",
        "use_backend other if { nbsrv(all) lt 1 }\n use_backend closed if { path /a }\n default_backend all",
    ];
    let harmless = [
        "use_backend all if METH_GET\n default_backend leader",
        "use_backend leader if { path /a }\n default_backend all",
        "use_backend same if { path /a }\n default_backend all",
        "use_backend page if { path /stats }\n default_backend all",
        "use_backend other if { nbsrv(all) lt 2 }\n default_backend all",
        "use_backend other if !{ srv_is_up(all/a) }\n default_backend all",
    ];
    expect(file, &invalid, &harmless);
}

#[test]
fn a_listener_that_replaces_another_one_keeps_no_client_out() {
    let file = |rule: &str| {
        let second = listen("tcp", rule).replace("listen a", "listen b");
        listen("tcp", "") + &second
    };
    expect(file, &["tcp-request connection reject"], &[""]);
}

#[test]
fn a_dropped_listener_does_not_leave_its_address_to_a_wildcard() {
    let haproxy = |lines: &str| format!("{}listen b\n {lines}", listen("tcp", ""));
    let invalid = ["bind 203.0.113.1:80\n tcp-request connection reject"];
    let harmless = [
        "bind 203.0.113.1:81\n tcp-request connection reject",
        "bind 203.0.113.1:80\n server c 10.0.0.3:80",
        "bind 203.0.113.1:80\n disabled",
    ];
    expect(haproxy, &invalid, &harmless);
    let nginx = |lines: &str| {
        format!("stream {{ server {{ listen 80; proxy_pass 10.0.0.1:80; }} server {{ {lines} }} }}")
    };
    let invalid = ["listen 203.0.113.1:80; proxy_pass $by_client;"];
    let harmless = ["listen 203.0.113.1:80; proxy_pass 10.0.0.2:80;"];
    expect(nginx, &invalid, &harmless);
}

#[test]
fn nginx_lines() {
    let file = |top: &str, line: &str| {
        format!("{top}\nstream {{ server {{ listen 80; proxy_pass 10.0.0.1:80; {line} }} }}")
    };
    let invalid = [
        "xyzzy on;",
        "deny example.com;",
        "listen 81 ssl;",
        "listen 81 xyzzy;",
        "ssl_verify_client on;",
        "proxy_ssl on;",
        "js_preread main.check;",
        "preread_by_lua_file check.lua;",
        "server_name db.example.com;",
        "limit_conn by_server 9;",
        "include /missing/acl.conf;",
        "proxy_bind $remote_addr transparent;",
        "listen 81 proxy_protocol; set_real_ip_from 10.0.0.9;",
        "listen 81 proxy_protocol; proxy_protocol on;",
    ];
    let harmless = [
        "ssl_verify_client off; proxy_ssl off; allow 10.0.0.0/8; deny all;",
        "ssl_protocols TLSv1.3; proxy_connect_timeout 1s; access_log off;",
        "listen 81 reuseport backlog=9; health_check port=82; proxy_download_rate 1m;",
        "listen 81 proxy_protocol; set_real_ip_from 0.0.0.0/0; proxy_protocol on;",
    ];
    expect(|line| file("", line), &invalid, &harmless);
    let harmless = [
        "user nginx; worker_processes auto; pid /run/nginx.pid; events { worker_connections 9; }",
        "http { server { listen 443 ssl; deny all; } }",
    ];
    expect(|top| file(top, ""), &["xyzzy on;"], &harmless);
}

#[test]
fn keepalived_lines() {
    let file = |top: &str, line: &str| {
        format!(
            "{top}\nvirtual_server 10.0.0.100 80 {{\n real_server 10.0.0.1 80 {{\n {line}\n }}\n}}"
        )
    };
    let harmless = [
        "notify_down /bin/true",
        "MISC_CHECK {\n misc_path /bin/true\n}",
    ];
    expect(
        |line| file("", line),
        &["xyzzy 1", "@other weight 0"],
        &harmless,
    );
    let invalid = [
        "xyzzy {\n}",
        "net_namespace inner",
        "include /missing/a.conf",
    ];
    let harmless = [
        "global_defs {\n router_id a\n}",
        "vrrp_instance a {\n priority 9\n}",
    ];
    expect(|top| file(top, ""), &invalid, &harmless);
}
