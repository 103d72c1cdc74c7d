//! Converts `ssl` of `bind` and `server` lines to `tls` and `server_tls`.
//!
//! If something cannot be kept, the keys admit less than HAProxy does, and a note makes the result
//! invalid.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lb_config::{FileReference, PortTls, ServerTls, Tls, read_file};

use super::proxy::Proxy;
use super::sections::{Kind, Section};
use super::server::Server;
use super::tls_policy::Policy;
use super::{pools, statistics, versions};
use crate::line::Line;
use crate::model::{Notes, Pool, ServerAddress, Service};
use crate::values::VALUES;

/// Stands for a file that the operator has to supply. The port does not open without it.
const MISSING_FILE: &str = "/etc/lb/missing.pem";
/// The value of `ca-file` for the CAs of the host.
const SYSTEM_CA: &str = "@system-ca";
const NEEDS_MODE: &str = "in the mode `http`, which needs `mode http`, a version of HTTP that both \
                          ends speak, and no check of a database";

/// What the sections `global` say about TLS.
#[derive(Clone, Debug, Default)]
pub(super) struct GlobalTls {
    /// `ca-base`, for CA certificates.
    authorities: PathBuf,
    /// `crt-base`, for other certificates.
    certificates: PathBuf,
    /// `ssl-load-extra-del-ext`: the key of `a.crt` is `a.key`, and not `a.crt.key`.
    replaces_extension: bool,
    /// `ssl-server-verify none`: by default, certificates are not verified.
    pub(super) trusts_all: bool,
    port_policy: Policy,
    pub(super) server_policy: Policy,
}

impl GlobalTls {
    /// Reads the sections. Both directories have the default `/etc/haproxy`.
    pub(super) fn from_sections(sections: &[Section]) -> Self {
        let global = sections.iter().filter(|it| it.kind == Kind::Global);
        let lines = Vec::from_iter(global.clone().flat_map(|section| &section.lines));
        let base = |key: &str| {
            let line = lines.iter().rfind(|line| line.lowercase_word(0) == key);
            Path::new("/etc/haproxy").join(line.map_or("", |line| line.word(1)))
        };
        let has = |words: &[&str]| lines.iter().any(|line| statistics::is(line, words));
        Self {
            authorities: base("ca-base"),
            certificates: base("crt-base"),
            replaces_extension: has(&["ssl-load-extra-del-ext"]),
            trusts_all: has(&["ssl-server-verify", "none"]),
            port_policy: Policy::of_global(global.clone(), "bind"),
            server_policy: Policy::of_global(global, "server"),
        }
    }

    /// Returns the file of a `ca-file` or a `crl-file`.
    pub(super) fn ca_file(&self, name: &str) -> FileReference {
        self.authorities.join(name).as_path().into()
    }

    /// Returns the file of a `crt`, and that of its key if this host shows that it is separate.
    pub(super) fn certificate(&self, name: &str) -> (FileReference, Option<FileReference>) {
        let path = self.certificates.join(name);
        let key = match self.replaces_extension && name.ends_with(".crt") {
            true => path.with_extension("key"),
            false => path.with_added_extension("key"),
        };
        let has_own_key = || {
            // Reading a pipe could wait for ever.
            let bytes = path.is_file().then(|| read_file(&path).ok()).flatten();
            bytes.is_some_and(|bytes| String::from_utf8_lossy(&bytes).contains("PRIVATE KEY-----"))
        };
        let key = (key.is_file() && !has_own_key()).then(|| key.as_path().into());
        (path.as_path().into(), key)
    }
}

/// Removes a `ca-file` that `lb` needs no path for, or that has no effect.
pub(super) fn remove_unused_ca(tls: &mut Tls) {
    let verifies = tls.verify;
    tls.ca_file
        .take_if(|file| !verifies || file.path.ends_with(SYSTEM_CA));
}

/// Returns the options of a `bind` line in lower case, each with its value or `""`.
fn bind_options(bind: &Line) -> Vec<(String, &str)> {
    let (mut options, mut words) = (Vec::new(), bind.words_from(2).iter());
    while let Some(word) = words.next() {
        let option = word.to_ascii_lowercase();
        let has_value = VALUES.haproxy_bind.has_value(&option) == Some(true);
        let value = has_value.then(|| words.next()).flatten();
        options.push((option, value.map_or("", String::as_str)));
    }
    options
}

/// Reads the TLS of a `bind` line, except for `alpn`, which depends on the servers.
pub(super) fn read_port(bind: &Line, global: &GlobalTls, notes: &mut Notes) -> Option<PortTls> {
    let options = bind_options(bind);
    let values = |key: &str| {
        let found = options.iter().filter(|(option, _)| option == key);
        Vec::from_iter(found.map(|(_, value)| *value))
    };
    let verify = values("verify").pop().map(str::to_ascii_lowercase);
    let verify = verify.filter(|value| value != "none");
    if values("ssl").is_empty() {
        if verify.is_some() {
            bind.warn_about_access("`lb` asks no client for a certificate", notes);
        }
        return None;
    }
    let mut policy = global.port_policy.clone();
    for (option, value) in &options {
        policy.add(bind, option, value);
    }
    policy.report(notes);

    let mut report = |option: &str, reason: &str| {
        let directive = format!("{option} of `{}`", bind.summary());
        notes.warn_about_access(bind.number, directive, reason);
    };
    let mut names = values("crt");
    names.dedup();
    let (certificate, key) = global.certificate(names.first().unwrap_or(&MISSING_FILE));
    if names.len() != 1 || !is_single_file(names[0], &certificate.path) {
        let reason = "a port has one certificate: write its file in `tls.certificate`";
        report("crt", reason);
    }
    let client_ca_file = verify.map(|verify| {
        if verify != "required" {
            let reason = "with `tls.client_ca_file`, each client needs a certificate";
            report("verify", reason);
        }
        let name = values("ca-file").pop().filter(|name| *name != SYSTEM_CA);
        if name.is_none() {
            let reason = "write the file with the CAs of the clients in `tls.client_ca_file`";
            report("ca-file", reason);
        }
        global.ca_file(name.unwrap_or(MISSING_FILE))
    });
    let list = values("crl-file")
        .pop()
        .filter(|_| client_ca_file.is_some());
    let mut mention = |option: &str, reason: &str| {
        notes.warn_minor(
            bind.number,
            format!("{option} of `{}`", bind.summary()),
            reason,
        );
    };
    if client_ca_file.is_some() {
        let reason = "`lb` refuses clients with X.509 v1, which `openssl x509 -req` makes before version \
                      3.2, or with CA:TRUE. Issue them again, or add them to `tls.client_ca_file`";
        mention("verify", reason);
    }
    if list.is_some() {
        let reason = "`lb` also admits the clients of a CA whose list is missing or outdated";
        mention("crl-file", reason);
    }
    Some(PortTls {
        certificate,
        key,
        client_ca_file,
        client_crl_file: list.map(|name| global.ca_file(name)),
        alpn: Vec::new(),
    })
}

/// Returns false for a directory, a bundle, or an entry of a `crt-store`.
fn is_single_file(name: &str, path: &Path) -> bool {
    let has_part = |kind: &str| path.with_added_extension(kind).exists();
    let is_bundle = !path.exists() && (has_part("rsa") || has_part("ecdsa"));
    !(name.is_empty() || name.starts_with('@') || name.ends_with('/') || path.is_dir() || is_bundle)
}

/// Sets `tls` and `server_tls`, or reports that the mode of `service` has neither.
pub(super) fn set_keys(
    (bind, port): (&Line, Option<&PortTls>),
    backends: &[&Proxy],
    pool: &Pool,
    service: &mut Service,
    notes: &mut Notes,
) {
    let servers = || backends.iter().flat_map(|section| &section.servers);
    if !service.is_http() {
        if port.is_some() {
            let reason = format!("`lb` only terminates TLS {NEEDS_MODE}");
            notes.warn_about_access(bind.number, format!("ssl of `{}`", bind.summary()), reason);
        }
        for server in servers().filter(|server| server.options.ssl) {
            let reason = format!("`lb` only encrypts for the server {NEEDS_MODE}");
            notes.warn_about_access(server.line, directive("ssl", server), reason);
        }
        return;
    }
    if let Some(port) = port {
        let alpn = versions::select_alpn(bind, backends);
        service.keys.tls = Some(Arc::new(PortTls {
            alpn,
            ..port.clone()
        }));
        if let Some(server) = servers().find(|server| server.options.sends_tls_details) {
            let reason = "the header of the PROXY protocol says nothing about the client's TLS";
            notes.warn(server.line, directive("send-proxy-v2-ssl", server), reason);
        }
    }
    // Only the servers of the pool count, under the names that they have in it.
    let names: HashMap<_, _> = pool
        .servers
        .iter()
        .map(|it| (&it.address, &it.name))
        .collect();
    let named = servers().filter_map(|server| {
        let host = server.host.clone();
        let port = server.port.for_listener(service.listen.port());
        let port = port.unwrap_or_default();
        Some((server, (*names.get(&ServerAddress { host, port })?).clone()))
    });
    let (servers, names): (Vec<_>, Vec<_>) = named.unzip();
    let verifies_clients = port.is_some_and(|port| port.client_ca_file.is_some());
    let converted = convert_servers((&servers, &names), pool, verifies_clients, notes);
    service.keys.server_tls = converted.map(Arc::new);
}

fn directive(option: &str, server: &Server) -> String {
    format!("{option} of `{}`", server.summary)
}

/// Returns one `server_tls` for all `servers`, or `None` if none has `ssl`.
fn convert_servers(
    (servers, names): (&[&Server], &[String]),
    pool: &Pool,
    verifies_clients: bool,
    notes: &mut Notes,
) -> Option<ServerTls> {
    let settings = |server: &Server| {
        let tls = server.options.request_tls()?;
        Some(Tls {
            server_name: None,
            ..tls
        })
    };
    let encrypted = servers.iter().filter_map(|it| Some((*it, settings(it)?)));
    // The first server that is verified, or else the first one.
    let (first, mut tls) = encrypted.min_by_key(|(_, tls)| !tls.verify)?;
    for server in servers {
        let Some(own) = settings(server) else {
            let reason = "a service uses TLS for all of its servers, so this one has to accept it";
            notes.warn(server.line, server.summary.clone(), reason);
            continue;
        };
        if own != tls {
            let reason = format!(
                "requests use `verify`, `ca-file` and `crt` of server {}",
                first.name
            );
            notes.warn_about_access(server.line, directive("ssl", server), reason);
        }
        if server.options.has_sni_of_request {
            let reason = "the name for the server never comes from a request: set \
                          `server_tls.server_name`";
            notes.warn(server.line, directive("sni", server), reason);
        }
        server.options.policy.report(notes);
    }
    let checks = pool.check.keys.tls.as_ref();
    if tls.verify && tls.ca_file.is_none() && checks.is_some_and(|it| it.ca_file.is_some()) {
        let reason = "requests would trust the CAs of the checks: set `server_tls.ca_file`";
        notes.warn_about_access(first.line, directive("ca-file", first), reason);
    }

    let name_of = |server: &&Server| server.options.request_tls()?.server_name;
    match pools::common_name(names, &Vec::from_iter(servers.iter().map(name_of))) {
        Some(Some(name)) => tls.server_name = Some(name),
        // Checks that verify have a name for the requests, or the same warning.
        Some(None) if !tls.verify || checks.is_some_and(|it| it.verify) => {}
        Some(None) => {
            let reason = "the certificates must contain the servers' addresses. Otherwise, set \
                          `server_tls.server_name`";
            notes.warn(pool.line, "TLS of the requests", reason);
        }
        None => {
            let reason = "a service has one `server_tls.server_name`. If each certificate has \
                          another name, rename the servers so that `\"{name}.example.com\"` fits";
            notes.warn_about_access(pool.line, "verifyhost and sni", reason);
        }
    }

    if tls.certificate.is_some() && checks.is_some_and(|it| it.certificate == tls.certificate) {
        let reason = "only the checks get this certificate, because each client would have its \
                      rights. Give the requests their own, without rights, in `server_tls.certificate`";
        notes.warn_about_access(first.line, directive("crt", first), reason);
        (tls.certificate, tls.key) = (None, None);
    }
    let admit_anyone = tls.certificate.is_some() && !verifies_clients;
    if admit_anyone {
        let reason = "as in HAProxy, each client has the rights of this certificate. Keep \
                      `admit_anyone` if it has none, or verify the clients with `tls.client_ca_file`";
        notes.warn_about_access(first.line, directive("crt", first), reason);
    }
    Some(ServerTls {
        tls,
        admit_anyone,
        ..ServerTls::default()
    })
}
