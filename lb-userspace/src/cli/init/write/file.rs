//! Writes the configuration for a cluster.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use lb_config::secrets::HIDDEN;
use lb_config::text::printable;
use lb_config::toml_text::format_value;
use lb_config::{Endpoint, Login, Member, Password, Route, ServerName, System};
use lb_host::network::resolver::SystemResolver;
use toml::{Table, Value};

use super::detect::{Cluster, Resolved};
use super::peers::{KEY_FILE, PeerLayout};
use super::ports::{WRITE_PORT, select_write_port};
use super::reach::Reach;
use super::target::{AccessOptions, GivenHost, Target};

pub(super) const DEFAULT_CA_FILE: &str = "/etc/lb/db-ca.pem";
const DEFAULT_PASSWORD_FILE: &str = "/etc/lb/db.password";
const DEFAULT_TOKEN_FILE: &str = "/etc/lb/db.token";

/// A server of the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServerLine {
    /// Its name in the cluster.
    pub name: Option<ServerName>,
    pub address: Endpoint,
    pub check_port: Option<u16>,
}

impl ServerLine {
    /// Returns a server with the default name and check port.
    pub const fn at(address: Endpoint) -> Self {
        Self {
            name: None,
            address,
            check_port: None,
        }
    }

    /// Returns the servers on `hosts`. `port` is for those without a port for clients.
    pub fn of_hosts(system: &System, hosts: &[GivenHost], port: Option<u16>) -> Vec<Self> {
        let nodes = system.init.nodes_on_one_host;
        let line = |host: &GivenHost, port| {
            Some(Self {
                check_port: host
                    .check_port
                    .or(nodes.and(system.numbered_check_port(port))),
                ..Self::at(host.with_port(port).ok()?)
            })
        };
        if let (
            [
                host @ GivenHost {
                    port: None,
                    check_port: None,
                    ..
                },
            ],
            Some(first),
            Some(nodes),
        ) = (hosts, port, nodes)
        {
            return (first..first + nodes)
                .filter_map(|port| line(host, port))
                .collect();
        }
        let lines = hosts.iter().filter_map(|host| {
            let is_for_clients = host.check_port.is_some() || host.port != system.check_port();
            line(host, host.port.filter(|_| is_for_clients).or(port)?)
        });
        lines.collect()
    }

    /// Returns the shortest value for the key `server`.
    fn to_value(&self, system: &System, access: &AccessOptions) -> Value {
        let host = self.address.host();
        let address = match self.address.port() == system.port() {
            true => host.clone(),
            false => self.address.to_string(),
        };
        let default_check_port = access
            .common_check_port()
            .or(system.check_port())
            .or(self.address.port());
        let mut table = Table::new();
        let name = self.name.as_ref().filter(|name| name.as_str() != host);
        table.extend(name.map(|name| ("name".to_owned(), name.as_str().into())));
        table.insert("address".to_owned(), address.clone().into());
        let check_port = self
            .check_port
            .filter(|port| Some(*port) != default_check_port);
        table.extend(check_port.map(|port| ("check_port".to_owned(), i64::from(port).into())));
        if table.len() == 1 {
            address.into()
        } else {
            table.into()
        }
    }
}

/// Returns the system's default of `check.type`.
pub(super) fn check_type(system: &System) -> &str {
    let check_type = system.pool_default(&["check", "type"]);
    check_type.and_then(Value::as_str).unwrap_or("tcp")
}

/// Returns true if the checks ask an API, and the question for the sessions asks the server itself.
pub(super) fn asks_another_program(system: &System) -> bool {
    system.pool.contains_key("sessions") && check_type(system).starts_with("http")
}

/// Returns the keys of `check` that differ from those of the system. `tls` is `None` if the system
/// decides about TLS.
pub(super) fn check_keys(system: &System, tls: Option<bool>, access: &AccessOptions) -> Table {
    let mut check = Table::new();
    let mut set = |key: &str, value: Value| check.insert(key.to_owned(), value);
    match (
        check_type(system),
        tls.or(access.wants_tls().then_some(true)),
    ) {
        ("http", Some(true)) => set("type", "https".into()),
        ("https", Some(false)) => set("type", "http".into()),
        ("http" | "https", _) | (_, None | Some(false)) => None,
        (_, Some(true)) => set("tls", true.into()),
    };
    if let Some(port) = access.common_check_port() {
        set("port", i64::from(port).into());
    }
    let mut keys = certificate_keys(access);
    keys.extend(
        access
            .ca_file
            .as_deref()
            .map(|file| ("ca_file".to_owned(), path_value(file))),
    );
    keys.extend(
        access
            .server_name
            .as_deref()
            .map(|name| ("server_name".to_owned(), name.into())),
    );
    if !keys.is_empty() {
        set("tls", keys.into());
    }
    check
}

/// Returns the keys of `tls` for the client certificate.
pub(super) fn certificate_keys(access: &AccessOptions) -> Table {
    let files = [
        ("certificate", &access.cert_file),
        ("key", &access.key_file),
    ]
    .into_iter();
    files
        .filter_map(|(key, file)| Some((key.to_owned(), path_value(file.as_deref()?))))
        .collect()
}

/// Returns the keys of `login`.
pub(super) fn login_keys(system: &System, access: &AccessOptions) -> Table {
    let can_be_exposed = access.has_secret() && check_type(system) == "postgresql";
    let keys = [
        ("user", access.user.as_deref().map(Value::from)),
        (
            "password",
            access
                .password
                .as_ref()
                .map(|password| password.0.as_str().into()),
        ),
        (
            "password_file",
            access.password_file.as_deref().map(path_value),
        ),
        ("token_file", access.token_file.as_deref().map(path_value)),
        ("database", access.database.as_deref().map(Value::from)),
        ("allow_cleartext", can_be_exposed.then_some(false.into())),
    ];
    let keys = keys.into_iter();
    keys.filter_map(|(key, value)| Some((key.to_owned(), value?)))
        .collect()
}

fn path_value(path: &Path) -> Value {
    path.to_string_lossy().into_owned().into()
}

/// A configuration with one pool, a write service and a read service.
#[derive(Debug)]
pub(super) struct ConfigText {
    system: &'static System,
    servers: Vec<ServerLine>,
    tls: Option<bool>,
    access: AccessOptions,
    has_session_login: bool,
    is_ipv6: bool,
    reach: Reach,
    has_hook: bool,
    peers: Option<PeerLayout>,
    /// Replaces the system's value.
    discover: Option<Value>,
    cluster_name: Option<String>,
    /// The default of `--listen-port`.
    write_port: u16,
    /// The comment above the table `role`.
    role_comment: Vec<String>,
}

impl ConfigText {
    /// Returns the configuration for an examined cluster.
    pub fn of(cluster: &Cluster<'_>) -> Self {
        Self {
            system: cluster.system,
            servers: cluster.servers.clone(),
            tls: cluster.tls,
            access: cluster.access.clone(),
            has_session_login: cluster.has_session_login,
            is_ipv6: cluster.examined.is_ipv6(),
            reach: cluster.reach,
            has_hook: cluster.reach == Reach::Ethernet,
            peers: None,
            discover: cluster.discover.clone(),
            cluster_name: cluster.name.clone(),
            write_port: cluster.write_port,
            role_comment: Vec::new(),
        }
    }

    /// Returns the configuration with the hosts of the command line.
    pub async fn unexamined(
        system: &'static System,
        target: &Target,
        stored: &[Member],
        resolver: &SystemResolver,
    ) -> Self {
        let servers = ServerLine::of_hosts(system, &target.hosts, system.port());
        let resolved = Resolved::look_up_all(&servers, resolver).await;
        let mut taken = Vec::from_iter(resolved.iter().flat_map(Resolved::addresses));
        if stored.iter().any(|member| taken.contains(&member.address)) {
            taken.extend(
                stored
                    .iter()
                    .flat_map(|member| [member.address, member.check_address]),
            );
        }
        let addresses: Vec<_> = resolved.iter().map(|server| server.address.ip()).collect();
        let reach = Reach::of(&addresses).await;
        Self {
            system,
            servers,
            tls: None,
            access: target.access.clone(),
            has_session_login: asks_another_program(system) && target.access.token_file.is_none(),
            is_ipv6: addresses.first().is_some_and(IpAddr::is_ipv6),
            reach,
            has_hook: reach == Reach::Ethernet,
            peers: None,
            discover: None,
            cluster_name: None,
            write_port: select_write_port(&taken, reach).await,
            role_comment: Vec::new(),
        }
    }

    /// Makes the agent repeat the search for servers, because a URL has no file to which an operator
    /// could add them.
    pub fn keep_searching(&mut self) {
        if let Some(search) = &self.system.init.members {
            self.discover.get_or_insert(search.to_discover().into());
        }
    }

    /// Selects the optional list from which the last agent had the `stored` members. Without
    /// `discover`, the agent would forget them.
    pub fn keep_members(&mut self, stored: &[Member]) {
        if stored.is_empty() || self.discover.is_some() {
            return;
        }
        let has_check_addresses = stored.iter().any(|member| {
            let port = self
                .access
                .common_check_port()
                .unwrap_or(member.address.port());
            member.check_address != SocketAddr::new(member.address.ip(), port)
        });
        let mut lists = self.system.init.optional_lists.iter();
        let list = lists.find(|list| list.contains_key("check_address") == has_check_addresses);
        self.discover = list.cloned().map(Value::from);
    }

    /// Returns true if the servers may have a member list that has not been found.
    pub const fn lacks_optional_list(&self) -> bool {
        self.discover.is_none() && !self.system.init.optional_lists.is_empty()
    }

    /// Takes `discover` from `cluster`.
    pub fn set_list(&mut self, cluster: &Cluster<'_>) {
        self.discover.clone_from(&cluster.discover);
    }

    pub fn set_role_comment(&mut self, lines: Vec<String>) {
        self.role_comment = lines;
    }

    /// Returns a sentence if the services have other ports than the operator expects.
    pub fn describe_moved_ports(&self) -> Option<String> {
        let (write, read) = (self.write_port, self.write_port + 1);
        (self.access.listen_port.is_none() && write != WRITE_PORT).then(|| {
            format!(
                "A server on this host has one of the usual ports, so writes use port {write} and \
                 reads port {read}; --listen-port selects other ports."
            )
        })
    }

    /// Returns the text for a message: without `role`, comments and the password.
    pub fn outline(mut self) -> String {
        self.access.role = None;
        if let Some(password) = &mut self.access.password {
            *password = Password(HIDDEN.to_owned());
        }
        let text = self.to_string();
        let lines = text.split_inclusive('\n');
        lines
            .filter(|line| !line.starts_with(['#', '\n']))
            .collect()
    }

    /// Takes the pool from `other`. The rest cannot change while the agent runs.
    pub fn set_pool(&mut self, other: Self) {
        (self.servers, self.tls, self.discover) = (other.servers, other.tls, other.discover);
        self.has_session_login = other.has_session_login;
    }

    /// Returns true if the configuration needs the kernel program.
    pub const fn has_hook(&self) -> bool {
        self.has_hook
    }

    /// Sets `hook = "none"`.
    pub const fn remove_hook(&mut self) {
        self.has_hook = false;
    }

    /// Adds `[peers]`, and moves the services to the VIP.
    pub fn set_peers(&mut self, peers: PeerLayout) {
        self.peers = Some(peers);
        self.write_port = WRITE_PORT;
    }

    /// Adds a login, unless there is a password or a token. Returns the file for the secret.
    pub fn add_missing_login(&mut self) -> Option<&'static str> {
        if self.access.has_secret() {
            return None;
        }
        if self.system.init.uses_token {
            self.access.user = None;
            self.access.token_file = Some(DEFAULT_TOKEN_FILE.into());
            return Some(DEFAULT_TOKEN_FILE);
        }
        self.access
            .user
            .get_or_insert_with(|| Login::USER.to_owned());
        self.access.password_file = Some(DEFAULT_PASSWORD_FILE.into());
        Some(DEFAULT_PASSWORD_FILE)
    }

    /// Adds a file with CA certificates. Returns false if there is one already.
    pub fn add_missing_ca_file(&mut self) -> bool {
        let is_missing = self.access.ca_file.is_none();
        self.access
            .ca_file
            .get_or_insert_with(|| DEFAULT_CA_FILE.into());
        is_missing
    }
}

fn write_role(out: &mut fmt::Formatter<'_>, role: &Table, comment: &[String]) -> fmt::Result {
    writeln!(out)?;
    for line in comment {
        writeln!(out, "# {}", printable(line))?;
    }
    writeln!(out, "[pool.db.role]")?;
    for (key, value) in role {
        writeln!(out, "{key} = {}", format_value(value))?;
    }
    Ok(())
}

fn write_peers(out: &mut fmt::Formatter<'_>, peers: &PeerLayout) -> fmt::Result {
    let balancers = peers.balancers.iter().map(|own| own.to_string().into());
    let balancers = format_value(&Value::Array(balancers.collect()));
    writeln!(
        out,
        "# keepalived moves the VIP: `lb init --keepalived` prints its configuration.\n\
         vips = \"external\"\n\n\
         # All balancers have this file and the same key.\n\
         [peers]\n\
         balancers = {balancers}\n\
         key_file = \"{KEY_FILE}\""
    )?;
    if peers.shares_hosts && !peers.is_vip_apart {
        writeln!(
            out,
            "# The servers must allow the VIP as a client. With the next key, they see the client's own address.\n\
             # It needs hosts on one link that may send from foreign addresses, and no stateful firewall between\n\
             # them, such as that of a hypervisor or a cloud.\n\
             # delivery = \"direct\""
        )?;
    }
    writeln!(out)
}

impl fmt::Display for ConfigText {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let System { name, title, .. } = self.system;
        let servers = self
            .servers
            .iter()
            .map(|server| server.to_value(self.system, &self.access));
        let servers = format_value(&Value::Array(servers.collect()));
        writeln!(out, "# {title}. `lb check --print` shows all settings.\n")?;
        if !self.has_hook {
            writeln!(
                out,
                "# lb runs as a proxy, without eBPF and without privileges."
            )?;
            writeln!(out, "hook = \"none\"\n")?;
        }
        writeln!(
            out,
            "# The host's firewall must allow the clients.\nfirewall = \"obey\"\n"
        )?;
        if let Some(peers) = &self.peers {
            write_peers(out, peers)?;
        }
        writeln!(out, "[pool.db]\nsystem = \"{name}\"\nserver = {servers}")?;
        let check = check_keys(self.system, self.tls, &self.access);
        let (mut login_key, mut login) = ("login", login_keys(self.system, &self.access));
        if self.has_session_login && self.access.has_secret() {
            login.insert("allow_cleartext".to_owned(), false.into());
        }
        if self.has_session_login {
            login_key = "sessions.login";
        }
        for (key, table) in [(login_key, login), ("check", check)] {
            if !table.is_empty() {
                writeln!(out, "{key} = {}", format_value(&table.into()))?;
            }
        }
        if let Some(discover) = &self.discover {
            writeln!(out, "discover = {}", format_value(discover))?;
        }
        if let Some(name) = &self.cluster_name {
            writeln!(
                out,
                "# This refuses the servers of other clusters. Turn it on, unless a second site with another\n\
                 # name must be able to take over.\n# identity.expect = {}",
                format_value(&name.as_str().into())
            )?;
        }
        if let Some(role) = &self.access.role {
            write_role(out, role, &self.role_comment)?;
        }
        let write_port = self.access.listen_port.unwrap_or(self.write_port);
        let read_port = write_port + 1;
        let any = if self.is_ipv6 { "[::]" } else { "*" };
        let vip = self.peers.as_ref().map(|peers| match peers.vip {
            IpAddr::V4(vip) => vip.to_string(),
            IpAddr::V6(vip) => format!("[{vip}]"),
        });
        let (host, comment) = match (&vip, self.reach) {
            (Some(vip), _) => (
                vip.as_str(),
                "# To restrict the clients of a service, add allow = [\"NETWORK/LENGTH\"].".to_owned(),
            ),
            // Such servers often trust their clients, and the proxy would be one of them.
            (_, Reach::Loopback) => (
                "127.0.0.1",
                "# Only programs on this host can connect, as to the servers. * in place of 127.0.0.1\n\
                 # admits other hosts, too: the servers then treat them as local clients."
                    .to_owned(),
            ),
            _ => (any, format!("# {any} stands for all addresses of this host.")),
        };
        let route = match self.system.init.forwards_writes {
            true => Route::LeaderFirst,
            false => Route::Leader,
        };
        let path = match self.reach {
            Reach::Ethernet if self.peers.as_ref().is_some_and(|peers| peers.is_vip_apart) => {
                "# The servers are in another network than the VIP, and may have no route to it. The proxy's\n\
                 # connections end when the VIP moves. To keep them, remove this key. Without such a route, or with\n\
                 # a stateful firewall on it, also set snat.address to a free address in the servers' network,\n\
                 # and name the NICs of both networks in `interface`.\n\
                 mode = \"proxy\"\n"
            }
            Reach::Ethernet => {
                "# Clients on this host also wait or get another server if theirs fails. That costs about 60 µs\n\
                 # per request, as with HAProxy, and their connections end if the agent crashes.\n\
                 local_clients = \"proxy\"\n"
            }
            Reach::Proxy | Reach::Loopback => "mode = \"proxy\"\n",
        };
        write!(
            out,
            "\n{comment}\n\
             [service.write]\n\
             listen = \"{host}:{write_port}\"\n\
             pool = \"db\"\n\
             route = \"{route}\"\n\
             {path}\n\
             # The replicas, or the leader if no replica is UP.\n\
             [service.read]\n\
             listen = \"{host}:{read_port}\"\n\
             pool = \"db\"\n\
             route = \"replicas-first\"\n\
             {path}"
        )
    }
}

#[cfg(test)]
mod tests {
    use lb_config::{Config, Delivery, LocalPath};

    use super::*;

    #[test]
    fn direct_delivery_is_only_a_comment_for_balancers_on_the_hosts_of_servers() {
        for (shares_hosts, delivery) in [(true, Delivery::Direct), (false, Delivery::Nat)] {
            let server = Endpoint::parse("[fd00::11]:5432", None).unwrap();
            let balancers = ["fd00::11", "fd00::12"].map(|own| own.parse().unwrap());
            let text = ConfigText {
                has_session_login: false,
                system: System::find("patroni").unwrap(),
                servers: vec![ServerLine::at(server)],
                tls: None,
                access: AccessOptions::default(),
                is_ipv6: true,
                reach: Reach::Ethernet,
                has_hook: true,
                discover: None,
                cluster_name: None,
                write_port: WRITE_PORT,
                role_comment: Vec::new(),
                peers: Some(PeerLayout {
                    is_vip_apart: false,
                    vip: "fd00::100".parse().unwrap(),
                    balancers: balancers.to_vec(),
                    shares_hosts,
                }),
            };
            let config = Config::parse(&text.to_string()).unwrap();
            let peers = config.peers.unwrap();
            assert_eq!(
                (&peers.balancers[..], peers.delivery),
                (&balancers[..], Delivery::Nat)
            );
            let uncommented = text.to_string().replace("# delivery", "delivery");
            let peers = Config::parse(&uncommented).unwrap().peers.unwrap();
            assert_eq!(peers.delivery, delivery);
            for (name, listen) in [("write", "[fd00::100]:5000"), ("read", "[fd00::100]:5001")] {
                let service = &config.services[name];
                assert_eq!(service.listen.to_string(), listen);
                assert_eq!(service.local_clients, LocalPath::Proxy);
            }
        }
    }

    #[test]
    fn one_host_of_d_engine_has_three_nodes_with_their_own_check_ports() {
        let ports = |url| -> Vec<_> {
            let Target { system, hosts, .. } =
                Target::parse(url, AccessOptions::default()).unwrap();
            let lines = ServerLine::of_hosts(system.unwrap(), &hosts, Some(8081)).into_iter();
            lines
                .map(|line| (line.address.port().unwrap(), line.check_port.unwrap()))
                .collect()
        };
        assert_eq!(
            ports("d-engine://a"),
            [(8081, 10001), (8082, 10002), (8083, 10003)]
        );
        assert_eq!(ports("d-engine://a,b:8085"), [(8081, 10001), (8085, 10005)]);
    }
}
