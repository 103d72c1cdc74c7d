//! Reads which servers a running HAProxy uses. It only gets `show stat`, or a request for its page.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::{Request, StatusCode, header};
use lb_api::Status;
use lb_import::{RunningBackend, RunningHaproxy, StatisticsSource};
use lb_shell::agent::trial::Trial;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::comparison::{Choices, Servers};
use crate::cli::client;

const TIMEOUT: Duration = Duration::from_secs(1);
/// HAProxy may log each request for its page. So the page is only read this often while nothing happens.
const CALM_INTERVAL: Duration = Duration::from_secs(1);
const ANSWER_MAX: u64 = 64 << 20;

type Failure = Box<dyn Error + Send + Sync>;

/// A line of the statistics.
#[derive(Debug, Deserialize)]
struct Row {
    #[serde(rename = "# pxname")]
    backend: String,
    #[serde(rename = "svname")]
    server: String,
    #[serde(default, rename = "sid")]
    id: u32,
    status: String,
    weight: Option<u32>,
    #[serde(rename = "bck")]
    backup: Option<u32>,
    /// Seconds since its last new session, or -1.
    #[serde(default, rename = "lastsess")]
    unused_for: Option<i64>,
    /// Empty on a page without `stats show-legends`.
    #[serde(default, rename = "addr")]
    address: String,
}

impl Row {
    /// `UP 1/3` is going down, but is still used.
    fn is_usable(&self) -> bool {
        !matches!(&*self.server, "FRONTEND" | "BACKEND")
            && (self.status.starts_with("UP") || self.status == "no check")
            && self.weight != Some(0)
    }

    /// Returns `lb`'s name for the server, which differs for a `server-template` or a discovered member.
    /// A server at an address that `lb` does not have gets a name that is different from all `servers`.
    fn name_among(&self, servers: &[(&str, SocketAddr)], backend: &RunningBackend) -> String {
        let Ok(address) = self.address.parse::<SocketAddr>() else {
            return self.server.clone();
        };
        let found = servers.iter().filter(|(_, it)| {
            it.ip() == address.ip() && (it.port() == address.port() || !backend.has_fixed_ports)
        });
        match found.max_by_key(|(name, _)| *name == self.server) {
            Some((name, _)) => (*name).to_owned(),
            None => format!("{}@{address}", self.server),
        }
    }
}

pub(super) struct Haproxy<'a> {
    source: StatisticsSource,
    backends: BTreeMap<SocketAddr, Vec<RunningBackend>>,
    /// False if servers can only be compared by their names.
    pub(super) shows_addresses: bool,
    trial: &'a Trial,
    runtime: &'a Runtime,
    last: Option<(Instant, Choices)>,
    /// The last state of each server, by its backend and name.
    states: BTreeMap<(String, String), String>,
}

impl<'a> Haproxy<'a> {
    /// Selects the first source that answers.
    ///
    /// # Errors
    /// Why each one has failed, and the fix.
    pub(super) fn find(
        file: RunningHaproxy,
        trial: &'a Trial,
        runtime: &'a Runtime,
    ) -> Result<Self, String> {
        let mut problems = Vec::new();
        for source in file.sources {
            match runtime.block_on(read(&source)) {
                Ok(rows) => {
                    return Ok(Self {
                        shows_addresses: rows.iter().any(|row| !row.address.is_empty()),
                        source,
                        backends: file.backends,
                        trial,
                        runtime,
                        last: None,
                        states: BTreeMap::new(),
                    });
                }
                Err(error) => problems.push(format!("{source:?}: {error}")),
            }
        }
        Err(match problems.is_empty() {
            true => "the file has no `stats socket`, and no `stats uri` without TLS".to_owned(),
            false => format!(
                "cannot read {}; HAProxy must run on this host, and its socket may need sudo",
                problems.join(", or ")
            ),
        })
    }

    /// Returns the state of a server in the first backend of a service that has it.
    pub(super) fn state(&self, service: &lb_config::ServiceName, server: &str) -> Option<String> {
        let mut backends = self
            .backends
            .get(&self.trial.configured_listener(service)?)?
            .iter();
        backends.find_map(|backend| {
            self.states
                .get(&(backend.name.clone(), server.to_owned()))
                .cloned()
        })
    }

    /// Returns the servers of each service, or `None` if HAProxy does not answer.
    pub(super) fn choices(&mut self, status: &Status) -> Option<Choices> {
        if let (StatisticsSource::Page { .. }, Some((time, choices))) = (&self.source, &self.last) {
            let is_calm = status.services.iter().all(|service| {
                let own = service
                    .targets
                    .iter()
                    .map(|it| it.server.to_string())
                    .collect::<Servers>();
                !own.is_empty() && choices.get(&service.name) == Some(&own)
            });
            if is_calm && time.elapsed() < CALM_INTERVAL {
                return Some(choices.clone());
            }
        }
        self.last = None;
        let mut usable: BTreeMap<String, Vec<Row>> = BTreeMap::new();
        for row in self.runtime.block_on(read(&self.source)).ok()? {
            let status = match &*row.address {
                "" => row.status.clone(),
                address => format!("{} at {address}", row.status),
            };
            let state = match (row.weight, row.backup) {
                (Some(0), _) => format!("{status} with weight 0"),
                (_, Some(1)) => format!("{status}, and as a backup"),
                _ => status,
            };
            self.states
                .insert((row.backend.clone(), row.server.clone()), state);
            usable
                .entry(row.backend.clone())
                .or_default()
                .extend(row.is_usable().then_some(row));
        }
        let choices = status.services.iter().filter_map(|service| {
            let backends = self
                .backends
                .get(&self.trial.configured_listener(&service.name)?)?;
            let (backend, rows) = select_backend(backends, &usable)?;
            let rows = select(rows, backend, self.trial.is_sticky(&service.name)).into_iter();
            let servers = status.pool(&service.pool)?.servers.iter();
            let servers = Vec::from_iter(servers.map(|it| (it.name.as_str(), it.address)));
            Some((
                service.name.clone(),
                rows.map(|row| row.name_among(&servers, backend)).collect(),
            ))
        });
        let choices: Choices = choices.collect();
        self.last = Some((Instant::now(), choices.clone()));
        Some(choices)
    }
}

/// Returns the backend that gets the clients, and its `usable` servers. Returns `None` if a backend
/// is missing, because the process runs with another file.
fn select_backend<'a>(
    backends: &'a [RunningBackend],
    usable: &'a BTreeMap<String, Vec<Row>>,
) -> Option<(&'a RunningBackend, &'a [Row])> {
    let (backend, fallbacks) = backends.split_first()?;
    let rows = usable.get(&backend.name)?;
    match fallbacks.is_empty() || candidates(rows, backend).len() >= backend.servers_min as usize {
        true => Some((backend, rows)),
        false => select_backend(fallbacks, usable),
    }
}

/// Returns the servers that `nbsrv` counts: the regular servers, or else the backups in use.
fn candidates<'a>(usable: &'a [Row], backend: &RunningBackend) -> Vec<&'a Row> {
    let (mut backups, regular): (Vec<_>, Vec<_>) =
        usable.iter().partition(|row| row.backup == Some(1));
    if !backend.uses_all_backups {
        backups.truncate(1);
    }
    if regular.is_empty() { backups } else { regular }
}

/// Returns those of the `usable` servers that get new connections. A stick table is not in the
/// statistics, but its server has had the last session.
fn select<'a>(usable: &'a [Row], backend: &RunningBackend, is_sticky: bool) -> Vec<&'a Row> {
    let age = |row: &Row| row.unused_for.filter(|&seconds| is_sticky && seconds >= 0);
    let latest = usable.iter().filter_map(age).min();
    let candidates = candidates(usable, backend);
    match latest {
        Some(_) => usable.iter().filter(|row| age(row) == latest).collect(),
        None if backend.uses_first_server => {
            Vec::from_iter(candidates.into_iter().min_by_key(|row| row.id))
        }
        None => candidates,
    }
}

async fn read(source: &StatisticsSource) -> Result<Vec<Row>, Failure> {
    let answer = async {
        match source {
            StatisticsSource::Socket(path) => show_stat(UnixStream::connect(path).await?).await,
            StatisticsSource::Port(address) => show_stat(TcpStream::connect(address).await?).await,
            StatisticsSource::Page {
                address,
                uri,
                login,
            } => {
                let mut request = Request::get(format!("{uri};csv;norefresh"));
                if let Some(login) = login {
                    request = request.header(
                        header::AUTHORIZATION,
                        format!("Basic {}", BASE64_STANDARD.encode(login)),
                    );
                }
                match client::exchange(TcpStream::connect(address).await?, request, Vec::new())
                    .await?
                {
                    (StatusCode::OK, body) => Ok(body),
                    (StatusCode::UNAUTHORIZED, _) => {
                        Err("it needs a login, and lb only reads that of `stats auth`".into())
                    }
                    (status, _) => Err(status.to_string().into()),
                }
            }
        }
    };
    let answer = timeout(TIMEOUT, answer).await.map_err(|_| "no answer")??;
    let rows: Result<Vec<Row>, _> = csv::Reader::from_reader(&*answer).deserialize().collect();
    Ok(rows
        .ok()
        .filter(|rows| !rows.is_empty())
        .ok_or("the answer has no statistics")?)
}

async fn show_stat(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> Result<Vec<u8>, Failure> {
    stream.write_all(b"show stat\n").await?;
    let mut answer = Vec::new();
    stream.take(ANSWER_MAX).read_to_end(&mut answer).await?;
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses lines with the name, `bck` and the address of a server.
    fn rows(lines: &[&str]) -> Vec<Row> {
        let text = format!(
            "# pxname,status,weight,svname,bck,addr\ndb,UP,1,{}",
            lines.join("\ndb,UP,1,")
        );
        csv::Reader::from_reader(text.as_bytes())
            .deserialize()
            .map(Result::unwrap)
            .collect()
    }

    #[test]
    fn the_address_identifies_a_server() {
        let servers = [("a", "10.0.0.1:1"), ("b", "10.0.0.2:1")]
            .map(|(name, it)| (name, it.parse().unwrap()));
        for (line, has_fixed_ports, expected) in [
            ("a,0,10.0.0.1:1", true, "a"),
            ("a,0,10.0.0.2:1", true, "b"),
            ("a,0,10.0.0.3:1", true, "a@10.0.0.3:1"),
            ("a,0,10.0.0.1:2", true, "a@10.0.0.1:2"),
            ("a,0,10.0.0.1:0", false, "a"),
            ("a,0,", true, "a"),
        ] {
            let backend = RunningBackend {
                has_fixed_ports,
                ..RunningBackend::default()
            };
            assert_eq!(rows(&[line])[0].name_among(&servers, &backend), expected);
        }
    }

    #[test]
    fn only_the_first_backup_counts_without_allbackups() {
        let usable = ["main", "spare"]
            .map(|name| (name.to_owned(), rows(&["a,1,", "b,1,"])))
            .into();
        for (uses_all_backups, uses_first_server, expected) in [
            (false, false, ("spare", 1)),
            (true, false, ("main", 2)),
            (true, true, ("main", 1)),
        ] {
            let backends = ["main", "spare"].map(|name| RunningBackend {
                name: name.to_owned(),
                servers_min: 2,
                uses_all_backups,
                uses_first_server,
                has_fixed_ports: true,
            });
            let (backend, rows) = select_backend(&backends, &usable).unwrap();
            assert_eq!(
                (&*backend.name, select(rows, backend, false).len()),
                expected
            );
        }
    }

    #[test]
    fn a_sticky_backend_uses_the_server_with_the_last_session() {
        let text = "# pxname,svname,status,weight,bck,lastsess\ndb,n1,UP,1,0,40\ndb,n2,UP,1,1,2\ndb,n3,UP,1,1,-1\n";
        let rows: Result<Vec<Row>, _> = csv::Reader::from_reader(text.as_bytes())
            .deserialize()
            .collect();
        let rows = rows.unwrap();
        let names = |is_sticky| {
            Vec::from_iter(
                select(&rows, &RunningBackend::default(), is_sticky)
                    .iter()
                    .map(|row| &*row.server),
            )
        };
        assert_eq!([names(false), names(true)], [["n1"], ["n2"]]);
    }
}
