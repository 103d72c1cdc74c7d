//! What the command line says about a cluster: `SYSTEM://USER:PASSWORD@HOST:PORT,HOST/DATABASE`, and
//! the options. For `raft://`, the path is that of the leader check.

use std::path::{self, Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};
use lb_config::secrets::hide_passwords;
use lb_config::{Endpoint, Password, System, check_grpc_service};
use percent_encoding::percent_decode_str;
use toml::{Table, toml};

use super::clients::Clients;

/// How checks and clients get access to the servers.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(id = "access")]
pub(in crate::cli) struct AccessOptions {
    /// The port for health checks, if it is not the usual one: one for all hosts, or one for each
    #[arg(long, value_name = "PORT[,PORT…]", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..))]
    pub check_port: Vec<u16>,
    /// The port on which lb accepts writes; the next port serves reads [default: 5000, or 5100 if a
    /// server on this host has one of the two]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..65535))]
    pub listen_port: Option<u16>,
    /// A further port, for HTTP or gRPC: lb sends each write to the leader, also on a
    /// connection that the client keeps. Followers get its reads with --fresh-reads or `--reads followers`,
    /// or if their data is current: in etcd and raft-node
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub http: Option<u16>,
    /// At the port of --http, followers get the reads, and no read misses an acknowledged write. The
    /// nodes must report their position in the header X-Raft-Last-Applied
    #[arg(long, requires = "http")]
    pub fresh_reads: bool,
    /// The certificate and its chain, for TLS at the port of --http. Servers with TLS need this
    /// option, unless they are on loopback
    #[arg(long, value_name = "FILE", value_parser = absolute_path(), requires = "http")]
    pub http_certificate: Option<PathBuf>,
    /// The private key of --http-certificate [default: it is in that file]
    #[arg(long, value_name = "FILE", value_parser = absolute_path(), requires = "http_certificate")]
    pub http_key: Option<PathBuf>,
    /// The CA certificates of the clients: the port of --http only admits clients with a certificate
    /// of these CAs that no revocation list in this file names. It is then the only port, unless the
    /// servers demand a certificate themselves
    #[arg(long, value_name = "FILE", value_parser = absolute_path(), requires = "http_certificate")]
    pub http_client_ca: Option<PathBuf>,
    /// The file with the certificate and key that lb shows to the servers for the clients of --http.
    /// It must carry no rights, and needs --http-client-ca
    #[arg(long, value_name = "FILE", value_parser = absolute_path(), requires_all = ["http", "http_client_ca"])]
    pub http_server_certificate: Option<PathBuf>,
    /// The clients that can connect: networks, `private` or `all` [default: private, unless all servers
    /// or the VIP have public addresses]
    #[arg(long, value_name = "NETWORK[,NETWORK…]", value_delimiter = ',')]
    pub allow: Vec<Clients>,
    /// Which servers get the reads. Those of followers can be stale [default: followers; but for `lb run
    /// raft://…`, the leader unless the nodes have /replica; for gRPC, the leader; see also --http]
    #[arg(long, value_name = "WORD", value_enum)]
    pub reads: Option<Reads>,
    /// For a Raft service with gRPC: the service in grpc.health.v1 that is only SERVING on the leader
    /// [default: the whole server, "", if the port only speaks gRPC]
    #[arg(long, value_name = "NAME", value_parser = check_grpc_service)]
    pub grpc_service: Option<String>,
    /// The user for health checks [default for PostgreSQL and MySQL: lb]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// The file with the password for health checks
    #[arg(long, value_name = "FILE", value_parser = absolute_path())]
    pub password_file: Option<PathBuf>,
    /// The file with the token for health checks, for Consul, Nomad or your own service
    #[arg(long, value_name = "FILE", value_parser = absolute_path(), conflicts_with_all = ["user", "password_file"])]
    pub token_file: Option<PathBuf>,
    /// The HTTP header that gets the token, such as X-Api-Key [default: Authorization, as a bearer token]
    #[arg(long, value_name = "NAME", requires = "token_file")]
    pub token_header: Option<String>,
    /// The CA certificates of the servers, for health checks with TLS
    #[arg(long, value_name = "FILE", value_parser = absolute_path())]
    pub ca_file: Option<PathBuf>,
    /// The name in the servers' certificates, if it is not their host name or address
    #[arg(long, value_name = "NAME", requires = "ca_file")]
    pub server_name: Option<String>,
    /// The client certificate for health checks with TLS
    #[arg(long, value_name = "FILE", value_parser = absolute_path(), requires = "key_file")]
    pub cert_file: Option<PathBuf>,
    /// The private key of the client certificate
    #[arg(long, value_name = "FILE", value_parser = absolute_path(), requires = "cert_file")]
    pub key_file: Option<PathBuf>,
    /// True for a URL such as `rediss://`.
    #[arg(skip)]
    pub has_tls_scheme: bool,
    /// From the URL.
    #[arg(skip)]
    pub password: Option<Password>,
    /// From the URL.
    #[arg(skip)]
    pub database: Option<String>,
}

/// The value of `--reads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(in crate::cli) enum Reads {
    /// The followers, or the leader if none is available.
    Followers,
    /// Only the leader.
    Leader,
}

fn absolute_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(path::absolute)
}

impl AccessOptions {
    /// Returns the check port if the operator has given one for all hosts.
    pub fn common_check_port(&self) -> Option<u16> {
        self.check_port
            .first()
            .copied()
            .filter(|_| self.check_port.len() == 1)
    }

    /// Returns true if the operator has asked for reads at the followers, at any port.
    pub fn wants_followers(&self) -> bool {
        self.fresh_reads || self.reads == Some(Reads::Followers)
    }

    /// Returns true if the operator has asked for TLS.
    pub fn wants_tls(&self) -> bool {
        self.has_tls_scheme || self.ca_file.is_some() || self.cert_file.is_some()
    }

    /// Returns the files for TLS in the service of `--http`, each with its option.
    pub fn http_files(&self) -> Vec<(&'static str, &Path)> {
        let files = [
            ("--http-certificate", &self.http_certificate),
            ("--http-key", &self.http_key),
            ("--http-client-ca", &self.http_client_ca),
            ("--http-server-certificate", &self.http_server_certificate),
        ];
        let files = files.into_iter();
        files
            .filter_map(|(option, file)| Some((option, file.as_deref()?)))
            .collect()
    }

    /// Returns true if the operator says that the servers have no TLS, whatever the system's default
    /// is: by `--http` without a certificate. A secret is not sent in plain text on that word alone.
    pub fn implies_plain_servers(&self) -> bool {
        self.http.is_some()
            && self.http_certificate.is_none()
            && !self.wants_tls()
            && !self.has_secret()
    }

    /// Returns true if there is a password or a token.
    pub fn has_secret(&self) -> bool {
        self.password.is_some() || self.password_file.is_some() || self.token_file.is_some()
    }
}

/// A host on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct GivenHost {
    /// An IP address without brackets, or a host name.
    pub name: String,
    pub port: Option<u16>,
    /// From `--check-port`. With it, `port` is always that of the clients.
    pub check_port: Option<u16>,
}

impl GivenHost {
    fn parse(text: &str, check_port: Option<u16>) -> Result<Self, String> {
        let endpoint = Endpoint::parse(text, Some(u16::MAX)).map_err(|why| hide_passwords(&why))?;
        Ok(Self {
            name: endpoint.host(),
            check_port,
            port: Endpoint::parse(text, None)
                .ok()
                .and_then(|with_port| with_port.port()),
        })
    }

    /// Returns the host with this port.
    pub fn with_port(&self, port: u16) -> Result<Endpoint, String> {
        Endpoint::parse(&self.name, Some(port))
    }
}

/// A cluster on the command line.
#[derive(Clone, Debug)]
pub(super) struct Target {
    /// `None` if it must be detected.
    pub system: Option<&'static System>,
    pub hosts: Vec<GivenHost>,
    /// The page on which the nodes of a Raft service show their role.
    pub path: Option<String>,
    pub access: AccessOptions,
}

impl Target {
    /// Parses a URL, or hosts that are separated by commas. No error quotes the password.
    pub fn parse(text: &str, mut access: AccessOptions) -> Result<Self, String> {
        let (system, rest) = match text.split_once("://") {
            Some(("rediss" | "valkeys", rest)) => {
                access.has_tls_scheme = true;
                (Some(find_system("redis")?), rest)
            }
            Some(("http" | "https", _)) => {
                return Err(
                    "for the status page of a Raft service, write raft://HOST:PORT,HOST:PORT/PATH"
                        .to_owned(),
                );
            }
            Some(("grpc" | "grpcs", _)) => {
                return Err(
                    "for a Raft service with gRPC, write raft://HOST:PORT,HOST:PORT,HOST:PORT"
                        .to_owned(),
                );
            }
            Some((scheme, rest)) => (Some(find_system(scheme)?), rest),
            None if access.grpc_service.is_some() => (Some(find_system("raft")?), text),
            None => (None, text),
        };
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let is_generic = system.is_some_and(|system| system.is_generic());
        let (rest, path) = match rest.find('/').filter(|_| is_generic) {
            Some(start) => (&rest[..start], parse_path(&rest[start..])?),
            None => (rest, None),
        };
        if access.grpc_service.is_some() && (!is_generic || path.is_some()) {
            return Err("--grpc-service needs raft:// without a path; write raft://HOST:PORT,HOST:PORT,HOST:PORT".to_owned());
        }
        if rest.contains(['?', '#']) {
            return Err(
                "the URL cannot have parameters; `lb init` writes a file for further settings"
                    .to_owned(),
            );
        }
        let (hosts, database) = rest.split_once('/').unwrap_or((rest, ""));
        access.user = access.user.or(decode(user)?);
        if access.password_file.is_none() {
            access.password = decode(password)?.map(Password);
        }
        // For Redis, the path is the number of a database, which does not matter for the role.
        let is_redis = system.is_some_and(|system| system.name == "redis");
        access.database = decode(database)?.filter(|_| !is_redis);
        if hosts.split(',').any(str::is_empty) {
            return Err("a host is missing; write for example patroni://db1".to_owned());
        }
        let (ports, count) = (access.check_port.len(), hosts.split(',').count());
        if ports > 1 && ports != count {
            return Err(format!(
                "--check-port has {ports} ports; write one, or one for each host"
            ));
        }
        let mut check_ports = access.check_port.iter().copied().cycle();
        Ok(Self {
            system,
            hosts: hosts
                .split(',')
                .map(|host| GivenHost::parse(host, check_ports.next()))
                .collect::<Result<_, _>>()?,
            path,
            access,
        })
    }

    /// Returns the keys of `role` with which only the status at the URL's path counts, or that of the
    /// gRPC service.
    pub fn role_keys(&self) -> Table {
        match (self.path.as_deref(), self.access.grpc_service.as_deref()) {
            (_, Some(service)) => toml! { leader = { service = service } },
            (Some(path), None) => toml! { leader = path },
            (None, None) => Table::new(),
        }
    }

    /// Returns this cluster as one whose nodes are asked with gRPC.
    pub fn with_grpc(&self) -> Self {
        let mut target = self.clone();
        target.access.grpc_service.get_or_insert_default();
        target
    }
}

/// Returns the path for a request, or `None` for a bare `/`.
fn parse_path(text: &str) -> Result<Option<String>, String> {
    let (path, _query) = text.split_once('?').unwrap_or((text, ""));
    if path.contains(',') {
        return Err(
            "write the path once, after the last host: raft://n1:8081,n2:8081/status".to_owned(),
        );
    }
    if let Some(found) = text
        .chars()
        .find(|&found| !found.is_ascii_graphic() || found == '#')
    {
        return Err(format!("a path cannot contain {found:?}; encode it as %XX"));
    }
    Ok((text != "/").then(|| text.to_owned()))
}

fn find_system(name: &str) -> Result<&'static System, String> {
    System::find(&name.to_ascii_lowercase()).ok_or_else(|| {
        let known: Vec<&str> = System::all().iter().map(|system| &*system.name).collect();
        format!("unknown system \"{name}\"; known: {}", known.join(", "))
    })
}

/// Decodes a part of a URL. Returns `None` if it is empty.
fn decode(part: &str) -> Result<Option<String>, String> {
    let text = percent_decode_str(part).decode_utf8();
    let text = text.map_err(|_| "the URL is not UTF-8 after decoding; write % as %25")?;
    Ok(Some(text.into_owned()).filter(|text| !text.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Target, String> {
        Target::parse(text, AccessOptions::default())
    }

    #[test]
    fn a_url_has_a_system_a_login_and_hosts() {
        let target =
            parse("postgres://lb:a%2Fb@c:d@db1,[fd00::1]:5433,fd00::2,localhost:1/app").unwrap();
        assert_eq!(target.system.unwrap().name, "postgresql");
        assert_eq!(target.access.user.as_deref(), Some("lb"));
        assert_eq!(target.access.password, Some(Password("a/b@c:d".to_owned())));
        assert_eq!(target.access.database.as_deref(), Some("app"));
        let hosts: Vec<_> = target
            .hosts
            .iter()
            .map(|host| (&*host.name, host.port))
            .collect();
        let expected = [
            ("db1", None),
            ("fd00::1", Some(5433)),
            ("fd00::2", None),
            ("127.0.0.1", Some(1)),
        ];
        assert_eq!(hosts, expected);
    }

    #[test]
    fn the_path_of_a_raft_url_is_kept_as_written() {
        for (url, path) in [
            ("raft://a,b", None),
            ("raft://a,b/", None),
            ("raft://a,b/v1/a%20b?show=x,y", Some("/v1/a%20b?show=x,y")),
        ] {
            let target = parse(url).unwrap();
            assert_eq!((target.hosts.len(), target.path.as_deref()), (2, path));
            assert_eq!(target.access.database, None);
        }
    }

    #[test]
    fn errors_name_the_fix_and_not_the_password() {
        for (url, expected) in [
            (
                "patrony://u:secret@db1",
                "unknown system \"patrony\"; known: consul, ",
            ),
            ("raft://a/status,b/status", "write the path once"),
            ("raft://a/b c?token=secret", "a path cannot contain ' '"),
            ("http://a/status", "for the status page"),
            ("grpc://a:1", "for a Raft service with gRPC"),
            ("redis://:secret@", "a host is missing"),
            ("redis://:secret@db1:x", "\"x\" is not a port"),
            (
                "mysql://u:secret@db1?ssl=1",
                "the URL cannot have parameters",
            ),
        ] {
            let error = parse(url).unwrap_err();
            assert!(
                error.starts_with(expected) && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
