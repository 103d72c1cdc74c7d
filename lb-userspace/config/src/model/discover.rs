//! How to get the member list from the cluster, and how to convert it to servers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value as Json;

use super::condition::{check_json_pointer, text_at};
use super::endpoint::parse_endpoint;
use super::{Check, Config, Endpoint, Host, Origin, Pool, Regex, RoleRequest, Server, print};
use crate::base::address::{check_server_ip, check_unicast};
use crate::base::name::{PoolName, ServerName, check_name};
use crate::words;

/// The maximum length of a member list.
pub const MEMBERS_MAX: usize = 64;

/// The resolved host names of a member list, or the errors.
pub type HostLookups = BTreeMap<Host, Result<SocketAddr, String>>;

words! {
    /// Which members a list has.
    #[derive(Default)]
    pub enum ListedMembers {
        /// All of them, so a server that is not listed has left the cluster.
        #[default]
        All = "all",
        /// Only those that run, so a server that is not listed may return.
        Running = "running",
    }
}

/// The usable entries of a member list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberList {
    /// The members. All names and addresses are different.
    pub members: Vec<Member>,
    /// Why an entry was left out. Such a list removes no server.
    pub skipped: Option<String>,
}

impl MemberList {
    /// Returns the value of a usable entry, and otherwise stores the reason.
    pub fn usable<T>(&mut self, entry: Result<T, String>) -> Option<T> {
        entry.map_err(|why| self.skipped.get_or_insert(why)).ok()
    }
}

/// How a pool gets the member list from its leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Discover {
    /// The request to the leader's check port.
    #[serde(flatten)]
    pub request: ListRequest,
    /// Time between two requests. Default 1 s.
    #[serde(serialize_with = "print::duration")]
    pub interval: Duration,
    /// JSON pointers to the arrays or maps of members. The first one must exist. Default `/members`.
    pub list: Vec<String>,
    /// Which members the list has.
    pub members: ListedMembers,
    /// Instead of `list`: each match in the answer is a member. The first group that takes part in
    /// the match is its host, and the second one, if there is one, its port.
    #[serde(flatten)]
    pub regex: Option<Regex>,
    /// The port for an HTTP request, if it is not the check port.
    pub port: Option<u16>,
    /// A member's name. Defaults to the host in its address.
    pub name: Option<Template>,
    /// The destination of clients' connections.
    pub address: Template,
    /// The destination of health checks. If it is `None`, the pool's check settings apply.
    pub check_address: Option<Template>,
}

/// The request for a member list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum ListRequest {
    /// An HTTP request.
    Http(RoleRequest),
    /// Queries in the protocol of the check. The rows of SQL queries are the array `/members`.
    Query {
        /// The queries.
        query: Vec<String>,
    },
}

/// Checks a JSON pointer. An empty one selects the whole value, such as a member that is a string.
pub(crate) fn check_pointer(text: &str) -> Result<String, String> {
    match text {
        "" => Ok(String::new()),
        text => check_json_pointer(text),
    }
}

/// A text with JSON pointers in braces, such as `{/host}:{/port}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template(Vec<TemplatePart>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum TemplatePart {
    Text(String),
    Pointer(String),
}

impl Template {
    /// Parses a text with JSON pointers in braces.
    ///
    /// # Errors
    /// The braces do not match, or have no JSON pointer between them.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some((before, after_brace)) = rest.split_once('{') {
            let Some((inner, after)) = after_brace.split_once('}') else {
                return Err(format!("\"{text}\" has a {{ without a }}"));
            };
            parts.push(TemplatePart::Text(before.to_owned()));
            parts.push(TemplatePart::Pointer(check_pointer(inner)?));
            rest = after;
        }
        if rest.contains('}') {
            return Err(format!("\"{text}\" has a }} without a {{"));
        }
        parts.push(TemplatePart::Text(rest.to_owned()));
        if !parts
            .iter()
            .any(|part| matches!(part, TemplatePart::Pointer(_)))
        {
            return Err(format!(
                "\"{text}\" has no JSON pointer, so it is the same for every member; write for \
                 example \"{{/id}}\""
            ));
        }
        Ok(Self(parts))
    }

    /// Returns the text with the values of one member.
    ///
    /// # Errors
    /// The member has no value for one of the pointers.
    fn fill(&self, member: &Json) -> Result<String, String> {
        let parts = self.0.iter().map(|part| match part {
            TemplatePart::Text(text) => Ok(text.clone()),
            TemplatePart::Pointer(pointer) => select_url(member.pointer(pointer))
                .or_else(|| text_at(member, pointer))
                .ok_or_else(|| format!("a member has no {pointer}")),
        });
        parts.collect()
    }

    /// Returns the address of one member. The text may be a URL.
    fn fill_address(&self, member: &Json) -> Result<Endpoint, String> {
        let text = self.fill(member)?;
        if let Some(endpoint) = parse_url(&text) {
            return endpoint;
        }
        // `{/host}:{/port}` gives an IPv6 address without brackets.
        match text.rsplit_once(':') {
            Some((host, port)) if host.parse::<Ipv6Addr>().is_ok() && self.ends_with_port() => {
                parse_endpoint(&format!("[{host}]:{port}"))
            }
            _ => parse_endpoint(&text),
        }
    }

    fn ends_with_port(&self) -> bool {
        let mut parts = self.0.iter();
        parts.any(|part| matches!(part, TemplatePart::Text(text) if text.starts_with(':')))
    }
}

/// Returns the first URL of an array that other hosts can use, or else the first one.
fn select_url(urls: Option<&Json>) -> Option<String> {
    let urls = urls?.as_array()?.iter().filter_map(Json::as_str);
    let is_local = |url: &&str| matches!(parse_url(url), Some(Ok(Endpoint::Address(address))) if address.ip().is_loopback());
    urls.min_by_key(is_local).map(str::to_owned)
}

/// Returns the host and the port, or `None` if `text` is no URL.
fn parse_url(text: &str) -> Option<Result<Endpoint, String>> {
    let (scheme, rest) = text.split_once("://")?;
    let authority = rest.split('/').next().unwrap_or_default();
    let port = if scheme == "https" { 443 } else { 80 };
    Some(Endpoint::parse(authority, Some(port)))
}

impl fmt::Display for Template {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|part| match part {
            TemplatePart::Text(text) => write!(out, "{text}"),
            TemplatePart::Pointer(pointer) => write!(out, "{{{pointer}}}"),
        })
    }
}

impl Serialize for Template {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

impl Discover {
    /// Default of `interval`.
    pub const INTERVAL: Duration = Duration::from_secs(1);
    /// Default of `list`.
    pub const LIST: &'static str = "/members";

    /// Returns the entries of a member list. `port` is for matches of `regex` without a port.
    fn entries(&self, answer: &Json, port: u16) -> Result<Vec<Json>, String> {
        if let Some(regex) = &self.regex {
            return Ok(find_endpoints(regex, &answer.to_string(), port));
        }
        let list_at = |pointer: &String| match answer.pointer(pointer)? {
            Json::Array(members) => Some(Vec::from_iter(members)),
            Json::Object(members_by_id) => Some(members_by_id.values().collect()),
            _ => None,
        };
        if let Some(first) = self.list.first().filter(|first| list_at(first).is_none()) {
            return Err(format!("the response has no array at {first}"));
        }
        let entries = self.list.iter().filter_map(list_at).flatten();
        match entries.clone().count() {
            count if count > MEMBERS_MAX => Err(format!(
                "{count} members are too many; the maximum is {MEMBERS_MAX}"
            )),
            _ => Ok(entries.cloned().collect()),
        }
    }

    /// Returns each member as the list has it, or why its entry is unusable. `port` is that of the
    /// server that has answered.
    ///
    /// # Errors
    /// The reason why the answer is no list.
    pub fn parse_entries(
        &self,
        answer: &Json,
        port: u16,
    ) -> Result<Vec<Result<ListEntry, String>>, String> {
        let parse = |entry: &Json| {
            let name =
                |template: &Template| Ok::<_, String>(check_name(&template.fill(entry)?)?.into());
            let address = |template: &Template| template.fill_address(entry);
            Ok(ListEntry {
                address: address(&self.address)?,
                check_address: self.check_address.as_ref().map(address).transpose()?,
                name: self.name.as_ref().map(name).transpose()?,
            })
        };
        Ok(self.entries(answer, port)?.iter().map(parse).collect())
    }

    /// Returns the host names in a member list.
    pub fn host_names(&self, answer: &Json, port: u16) -> BTreeSet<Host> {
        let entries = self
            .parse_entries(answer, port)
            .unwrap_or_default()
            .into_iter()
            .flatten();
        let endpoints = entries.flat_map(|entry| [Some(entry.address), entry.check_address]);
        endpoints
            .filter_map(|endpoint| host_of(endpoint?))
            .collect()
    }

    /// Parses the member list that the server `reporting_server` returned. Without `regex`, that
    /// server is one of the members, unless a query has no rows: then the cluster has no member list.
    ///
    /// # Errors
    /// The reason why the list is invalid. None of its members may be used then.
    pub fn parse_members(
        &self,
        check: &Check,
        reporting_server: SocketAddr,
        answer: &Json,
        known: &HostLookups,
    ) -> Result<MemberList, String> {
        let mut list = MemberList::default();
        let entries = self.parse_entries(answer, reporting_server.port())?;
        if entries.is_empty() && matches!(self.request, ListRequest::Query { .. }) {
            return Ok(list);
        }
        let resolved = entries.into_iter().filter_map(|entry| {
            list.usable(entry.and_then(|entry| Ok((resolve(&entry.address, known)?, entry))))
        });
        let (mut addresses, entries): (Vec<_>, Vec<_>) = resolved.unzip();
        if self.regex.is_none() {
            use_port_of(reporting_server, &mut addresses)
                .map_err(|why| list.skipped.take().unwrap_or(why))?;
        }
        let names = Endpoint::default_names(entries.iter().map(|entry| &entry.address));
        for ((entry, address), default_name) in entries.into_iter().zip(addresses).zip(names) {
            let check_address = match &entry.check_address {
                Some(endpoint) => resolve(endpoint, known),
                None => Ok(SocketAddr::new(
                    address.ip(),
                    check.port.unwrap_or(address.port()),
                )),
            };
            let member = check_address.and_then(|check_address| {
                let member = Member {
                    name: entry.name.unwrap_or(default_name),
                    address,
                    check_address,
                    // The certificate of the check port must have this name.
                    host: (entry.check_address.filter(|_| check.tls.is_some()))
                        .and_then(host_of)
                        .or_else(|| host_of(entry.address)),
                };
                check_member(member, &list.members, reporting_server)
            });
            let member = list.usable(member);
            list.members.extend(member);
        }
        Ok(list)
    }
}

/// A member as its list has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListEntry {
    /// Its name, if the list has names.
    pub name: Option<ServerName>,
    /// The destination of clients' connections.
    pub address: Endpoint,
    /// The destination of health checks, if the list has one.
    pub check_address: Option<Endpoint>,
}

fn host_of(endpoint: Endpoint) -> Option<Host> {
    match endpoint {
        Endpoint::Host(host) => Some(host),
        Endpoint::Address(_) => None,
    }
}

fn check_member(
    member: Member,
    others: &[Member],
    reporting_server: SocketAddr,
) -> Result<Member, String> {
    let Member { name, address, .. } = &member;
    // Loopback addresses are only accepted in a list from a server on this host.
    if !reporting_server.ip().is_loopback() {
        check_unicast(address.ip())?;
        check_unicast(member.check_address.ip())?;
    }
    match others
        .iter()
        .find(|other| other.name == *name || other.address == *address)
    {
        Some(other) => Err(format!(
            "members {} at {} and {name} at {address} have the same name or address",
            other.name, other.address
        )),
        None => Ok(member),
    }
}

/// Returns the different servers that `regex` finds in `text`. `port` is for those without a port.
fn find_endpoints(regex: &Regex, text: &str, port: u16) -> Vec<Json> {
    let mut found = Vec::new();
    for groups in regex.captures_iter(text.as_bytes()) {
        let groups = groups.iter().skip(1).flatten();
        let mut groups = groups.map(|group| String::from_utf8_lossy(group.as_bytes()));
        let host = groups.next().unwrap_or_default();
        let port = groups
            .next()
            .and_then(|port| port.parse().ok())
            .unwrap_or(port);
        let endpoint =
            Endpoint::parse(&host, Some(port)).map(|endpoint| endpoint.to_string().into());
        let is_new = |endpoint: &Json| !found.contains(endpoint) && found.len() < MEMBERS_MAX;
        found.extend(endpoint.ok().filter(is_new));
    }
    found
}

/// Finds the server that has sent a list among the listed `addresses`. If it lists itself with
/// another port, all members with that port get the port that `lb` uses: Consul lists its Raft
/// ports, and Patroni lists PostgreSQL although clients use PgBouncer.
///
/// # Errors
/// The server is not in the list: it has left the cluster, or the response is not a member list.
fn use_port_of(server: SocketAddr, addresses: &mut [SocketAddr]) -> Result<(), String> {
    if addresses.contains(&server) {
        return Ok(());
    }
    let on_its_host = addresses.iter().filter(|listed| listed.ip() == server.ip());
    let [listed_port] = on_its_host.map(SocketAddr::port).collect::<Vec<_>>()[..] else {
        return Err(format!("the server {server} is not in its own member list"));
    };
    for address in addresses
        .iter_mut()
        .filter(|listed| listed.port() == listed_port)
    {
        address.set_port(server.port());
    }
    Ok(())
}

fn resolve(endpoint: &Endpoint, known: &HostLookups) -> Result<SocketAddr, String> {
    let host = match endpoint {
        Endpoint::Address(address) => return Ok(*address),
        Endpoint::Host(host) => host,
    };
    match known.get(host) {
        Some(Ok(address)) => Ok(*address),
        Some(Err(why)) => Err(format!("cannot resolve {host}: {why}")),
        None => Err(format!("{host} is not resolved yet")),
    }
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its name.
    pub name: ServerName,
    /// The destination of clients' connections.
    pub address: SocketAddr,
    /// The destination of health checks.
    pub check_address: SocketAddr,
    /// The host name in the member list, if it was not an address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Host>,
}

impl From<&Server> for Member {
    fn from(server: &Server) -> Self {
        Self {
            name: server.name.clone(),
            address: server.address,
            check_address: server.check_address,
            host: server.host.clone(),
        }
    }
}

impl Member {
    /// Returns a name for a server of which only the address is known. It differs from the default
    /// name of another server on the same host.
    pub fn name_for(address: SocketAddr) -> ServerName {
        let endpoint = Endpoint::Address(address);
        Endpoint::default_names([&endpoint; 2].into_iter()).swap_remove(0)
    }

    /// Returns the address for connections and the address for health checks.
    pub fn addresses(&self) -> (SocketAddr, SocketAddr) {
        (self.address, self.check_address)
    }
}

impl Config {
    /// Checks that all services of the pool can use these members.
    ///
    /// # Errors
    /// The reason for the first member that cannot be used.
    pub fn check_members(&self, pool: &PoolName, members: &[Member]) -> Result<(), String> {
        let mut members = members.iter();
        members.try_for_each(|member| {
            self.check_link_local(pool, member)?;
            let result = self.check_server_address(pool, member.address);
            let result = result.and_then(|()| self.check_server_ip(pool, member.address.ip()));
            result.map_err(|reason| format!("{}: {reason}", member.address))
        })
    }

    /// Rejects a link-local member, unless the pool has such a server. Otherwise, a server could send
    /// checks and clients to the metadata service of a cloud.
    fn check_link_local(&self, pool: &PoolName, member: &Member) -> Result<(), String> {
        let is_link_local =
            |address: &SocketAddr| matches!(address.ip(), IpAddr::V4(ip) if ip.is_link_local());
        let mut servers = self.pools.get(pool).into_iter().flat_map(|it| &it.servers);
        let addresses = [member.address, member.check_address];
        match addresses.into_iter().find(is_link_local) {
            Some(address) if !servers.any(|server| is_link_local(&server.address)) => Err(format!(
                "{address} is a link-local address; if it is a server, add it to the file"
            )),
            _ => Ok(()),
        }
    }

    /// Checks that `address` is a unicast address that the clients of the pool can reach.
    pub(crate) fn check_server_ip(&self, pool: &PoolName, address: IpAddr) -> Result<(), String> {
        let allows_loopback = self.serves_only_local_clients() || self.is_proxied(pool);
        check_server_ip(address, allows_loopback)
    }

    /// Checks that all services of the pool can use a server at this address.
    ///
    /// # Errors
    /// The reason why it cannot be used.
    pub(crate) fn check_server_address(
        &self,
        pool: &PoolName,
        address: SocketAddr,
    ) -> Result<(), String> {
        // If processes on this host are balanced, a server may use the same loopback address as a
        // service, on another port. For the proxy, this applies to any address.
        let is_local =
            address.ip().is_loopback() && self.cgroup.cgroup().is_some() || self.is_proxied(pool);
        for service in self.services.values() {
            let (name, listen) = (&service.name, service.listen);
            if listen == address || service.vip() == Some(address.ip()) && !is_local {
                return Err(format!("{} is the VIP of service {name}", address.ip()));
            }
            if service.pool != *pool || service.mode.is_proxy() {
                continue;
            }
            if listen.is_ipv4() != address.is_ipv4() {
                return Err(format!(
                    "service {name} listens on {}, which has another address family; set mode = \
                     \"proxy\"",
                    listen.ip()
                ));
            }
            if !service.mode.translates_ports() && listen.port() != address.port() {
                let (mode, port) = (service.mode, listen.port());
                return Err(format!(
                    "service {name} has mode \"{mode}\", which needs port {port} on the server"
                ));
            }
        }
        Ok(())
    }
}

impl Pool {
    /// Returns the servers for these cluster members. If the configuration file lists a server with
    /// a member's address, that server keeps its configured settings.
    pub fn servers_for_members(&self, members: &[Member]) -> Vec<Server> {
        let server = |member: &Member| {
            let mut known = self.servers.iter();
            if let Some(known) = known.find(|server| server.address == member.address) {
                return known.clone();
            }
            let (name, agent_port) = (member.name.clone(), self.check.agent.port);
            Server {
                host: member.host.clone(),
                check_address: member.check_address,
                origin: Origin::Discovered,
                ..Server::new(name, member.address, None, agent_port)
            }
        };
        members.iter().map(server).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn server_address(number: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 10 + number], 8081))
    }

    fn pool() -> Pool {
        let text = r#"
            [pool.kv]
            server = [{ name = "n1", address = "10.0.0.11:8081" }]
            check = { type = "http", port = 10001 }
            role = { leader = "/primary", replica = "/replica" }
            discover = { path = "/members", name = "n{/id}", address = "{/api}", check_address = "{/health}" }
            [service.write]
            listen = "10.0.0.100:8080"
            pool = "kv"
            route = "leader"
        "#;
        Config::parse(text).unwrap().pools["kv"].clone()
    }

    fn template(text: &str) -> Template {
        Template::parse(text).unwrap()
    }

    fn raft_discover() -> Discover {
        pool().discover.unwrap()
    }

    fn member(id: u8) -> Json {
        let ip = server_address(id).ip();
        json!({ "id": id, "api": format!("{ip}:8081"), "health": format!("{ip}:10002") })
    }

    fn parse_list(list: &[Json]) -> Result<MemberList, String> {
        let answer = json!({ "members": list });
        raft_discover().parse_members(
            &pool().check,
            server_address(1),
            &answer,
            &HostLookups::new(),
        )
    }

    #[test]
    fn configured_servers_keep_their_settings() {
        let mut pool = pool();
        pool.servers[0].weight = 3;
        let servers =
            pool.servers_for_members(&parse_list(&[member(1), member(4)]).unwrap().members);
        assert_eq!(servers[0], pool.servers[0]);
        assert_eq!(servers[1].name, "n4".into());
        assert_eq!(servers[1].address, server_address(4));
        assert_eq!(servers[1].check_address.port(), 10_002);
        assert_eq!(servers.len(), 2);
    }

    /// As in Patroni's `/cluster`.
    #[test]
    fn names_and_addresses_can_combine_several_fields() {
        let discover = Discover {
            name: Some(template("{/name}")),
            address: template("{/host}:{/port}"),
            check_address: None,
            ..raft_discover()
        };
        let answer = json!({ "members": [
            { "name": "pg1", "host": "10.0.0.11", "port": 8081 },
            { "name": "pg4", "host": "10.0.0.14", "port": 5432 },
        ]});
        let check = pool().check;
        let members =
            discover.parse_members(&check, server_address(1), &answer, &HostLookups::new());
        let member = &members.unwrap().members[1];
        assert_eq!(member.name, "pg4".into());
        assert_eq!(member.check_address, "10.0.0.14:10001".parse().unwrap());
    }

    /// As in Patroni's list, if `connect_address` is a host name.
    #[test]
    fn members_may_have_host_names() {
        let answer = json!({ "members": [
            { "id": 1, "api": "pg1.example:8081", "health": "pg1.example:10001" },
            { "id": 4, "api": "10.0.0.14:8081", "health": "10.0.0.14:10001" },
        ]});
        let hosts = raft_discover().host_names(&answer, 8081);
        let hosts: Vec<String> = hosts.iter().map(Host::to_string).collect();
        assert_eq!(hosts, ["pg1.example:8081", "pg1.example:10001"]);
        let check = pool().check;
        let read = |known: &HostLookups| {
            raft_discover().parse_members(&check, server_address(1), &answer, known)
        };
        let known =
            |port: u16, result| (Host::parse(&format!("pg1.example:{port}")).unwrap(), result);
        let at = |port| Ok(SocketAddr::new(server_address(1).ip(), port));
        let members = read(&HostLookups::from([
            known(8081, at(8081)),
            known(10_001, at(10_001)),
        ]));
        let members = members.unwrap().members;
        assert_eq!(members[0].address, server_address(1));
        assert_eq!(members[1].host, None);
        let servers = pool().servers_for_members(&[Member {
            address: server_address(9),
            ..members[0].clone()
        }]);
        // The certificate is checked for this name.
        assert_eq!(servers[0].host, members[0].host);
        let failed_lookup = Err("no DNS server answers".to_owned());
        let error = read(&HostLookups::from([known(8081, failed_lookup)])).unwrap_err();
        assert_eq!(
            error,
            "cannot resolve pg1.example:8081: no DNS server answers"
        );
    }

    #[test]
    fn an_invalid_member_is_skipped_and_an_invalid_list_is_refused() {
        let error_with = |key: &str, value: Json| {
            let mut invalid_member = member(4);
            invalid_member[key] = value;
            let list = parse_list(&[member(1), invalid_member, member(5)]).unwrap();
            assert_eq!(list.members.len(), 2);
            list.skipped.unwrap()
        };
        let errors = [
            (
                parse_list(&[]).unwrap_err(),
                "is not in its own member list",
            ),
            (
                parse_list(&[member(2)]).unwrap_err(),
                "is not in its own member list",
            ),
            (
                parse_list(&[member(1), member(1)])
                    .unwrap()
                    .skipped
                    .unwrap(),
                "have the same name or address",
            ),
            (error_with("id", json!("a b")), "is not a valid name"),
            (error_with("id", json!(null)), "a member has no /id"),
            (error_with("api", json!("localhost:80")), "loopback"),
            (error_with("api", json!("127.0.0.1:80")), "127.0.0.1"),
            (error_with("health", json!("10.0.0.1")), "10.0.0.1"),
        ];
        for (reason, expected) in errors {
            assert!(reason.contains(expected), "{reason}");
        }
        let check = pool().check;
        let no_list = raft_discover().parse_members(
            &check,
            server_address(1),
            &json!({}),
            &HostLookups::new(),
        );
        assert_eq!(
            no_list.unwrap_err(),
            "the response has no array at /members"
        );
        let many: Vec<Json> = (1..=65).map(member).collect();
        assert_eq!(
            parse_list(&many).unwrap_err(),
            "65 members are too many; the maximum is 64"
        );
    }

    #[test]
    fn a_template_needs_a_json_pointer() {
        for (text, reason) in [
            ("n1", "the same for every member"),
            ("n{/id", "a { without a }"),
            ("n/id}", "a } without a {"),
            ("n{id}", "id"),
        ] {
            let error = Template::parse(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
        assert_eq!(template("{/host}:{/port}").to_string(), "{/host}:{/port}");
    }
}
