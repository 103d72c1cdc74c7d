//! Receives the address of a Redis primary from the Sentinels.
//!
//! Each Sentinel publishes this address on every Redis server that it monitors, every two seconds
//! and after each change. So the addresses of the Sentinels do not have to be configured. A message
//! is one line with these fields, separated by commas: address, port, ID and epoch of the Sentinel;
//! name, address and port of the primary, and the epoch of its promotion.

mod silent;

use std::mem::{replace, take};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use lb_config::{CheckKind, Host, Pool, Sentinel};
use lb_engine::{Event, SentinelLeader, WatchReport};
use silent::Publishers;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::ServerKey;
use super::connect::{Purpose, explain_error};
use super::database::redis;
use super::member_hosts::MemberHosts;
use super::peer::Peer;
use super::watch::{LineSplitter, ReportSender};

const SUBSCRIBE: &[u8] = b"SUBSCRIBE __sentinel__:hello\r\n";
/// Maximum time without a message. The Sentinels publish more than twice as often.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Time after which a pool that does not require Sentinels goes on without them. The first leader
/// decision waits for this time.
const FIRST_MESSAGE_MAX: Duration = Duration::from_secs(3);
/// Time between two attempts to connect.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Subscription to the messages on one server.
pub struct SentinelWatch {
    peer: Peer,
    timeout: Duration,
    /// The bytes that a TCP check sends, which may contain a password.
    send: Vec<u8>,
    /// The user of the pool's `login`.
    user: Option<String>,
    sentinel: Sentinel,
    /// For Sentinels with `announce-hostnames`.
    hosts: MemberHosts,
    /// The namespace of the pool's pods, if it is not that of the agent.
    namespace: Option<String>,
    uses_tls: bool,
    publishers: Publishers,
}

impl SentinelWatch {
    /// Returns `None` if the pool does not use Sentinels.
    pub fn new(pool: &Pool, peer: &Peer, hosts: &MemberHosts) -> Option<Self> {
        let send = match &pool.check.kind {
            CheckKind::Tcp { send, .. } => send.clone(),
            CheckKind::Http { .. } | CheckKind::Grpc { .. } | CheckKind::Query { .. } => Vec::new(),
        };
        Some(Self {
            peer: peer.clone(),
            timeout: pool.check.timeout,
            send,
            user: pool
                .check
                .login
                .as_ref()
                .and_then(|login| login.user.clone()),
            sentinel: pool.role.as_ref()?.sentinel.clone()?,
            hosts: hosts.clone(),
            namespace: pool
                .kubernetes
                .as_ref()
                .and_then(|pods| pods.service.namespace.clone()),
            uses_tls: pool.check.tls.is_some(),
            publishers: Publishers::default(),
        })
    }

    /// Reports the primary until the receiver of the events is dropped.
    pub async fn run(self, name: ServerKey, events: mpsc::Sender<Event>) {
        let report_sender = ReportSender { name, events };
        while let Err(why) = self.listen_and_ask(&report_sender).await {
            if !report_sender.send(WatchReport::Disconnected(why)).await {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Like [`Self::listen`]. The silence of a Sentinel only means something while the subscription works.
    async fn listen_and_ask(&self, report_sender: &ReportSender) -> Result<(), String> {
        tokio::select! {
            result = self.listen(report_sender) => result,
            () = self.ask_silent(report_sender) => Ok(()),
        }
    }

    /// Reports each message. Returns `Ok` if the receiver of the events was dropped,
    /// or the reason why there are no messages.
    async fn listen(&self, report_sender: &ReportSender) -> Result<(), String> {
        self.peer
            .recognize()
            .await
            .map_err(|report| report.detail)?;
        let connection = self.peer.connect(Purpose::Request);
        let connection = timeout(self.timeout, connection).await;
        let connection = connection.map_err(|_| "no connection in time".to_owned())?;
        let mut stream = connection.map_err(|error| explain_error(&error).1)?;
        let to_message = |error: std::io::Error| error.to_string();
        let credentials = self.peer.credentials().await.map_err(to_message)?;
        let password = credentials
            .as_ref()
            .and_then(|found| found.password.as_ref());
        let login = redis::login_command(self.user.as_deref(), password).unwrap_or_default();
        let request = [&login, &self.send, SUBSCRIBE].concat();
        stream.write_all(&request).await.map_err(to_message)?;
        stream.flush().await.map_err(to_message)?;
        let (mut lines, mut buffer) = (LineSplitter::default(), [0; 2048]);
        let (mut last_message, mut has_sentinel) = (Instant::now(), false);
        let mut timeout_error = format!("no message of a Sentinel for {SILENCE_MAX:?}");
        let (mut has_answered, mut has_reported_absence) = (false, false);
        loop {
            let may_be_absent = self.sentinel == Sentinel::IfPresent && !has_sentinel;
            let silence = if may_be_absent {
                FIRST_MESSAGE_MAX
            } else {
                SILENCE_MAX
            };
            let read = timeout_at(last_message + silence, stream.read(&mut buffer)).await;
            if read.is_err() && may_be_absent && take(&mut has_answered) {
                if !replace(&mut has_reported_absence, true)
                    && !report_sender.send(WatchReport::NoSentinel).await
                {
                    return Ok(());
                }
                // The server confirms this again, which shows that the connection still works.
                stream.write_all(SUBSCRIBE).await.map_err(to_message)?;
                stream.flush().await.map_err(to_message)?;
                last_message = Instant::now();
                continue;
            }
            has_answered = true;
            let length = read
                .map_err(|_| timeout_error.clone())?
                .map_err(to_message)?;
            if length == 0 {
                return Err("the server closed the connection".to_owned());
            }
            for line in lines.split(&buffer[..length])? {
                match self.parse_line(&line).await? {
                    ParsedLine::Nothing => {}
                    ParsedLine::OtherPrimary(name) => {
                        timeout_error = format!(
                            "the Sentinels monitor \"{name}\", not \"{}\"; correct the name in \
                             role.sentinel",
                            self.peer.redact_setting(self.primary().unwrap_or_default())
                        );
                    }
                    ParsedLine::OurPrimary(leader) => {
                        (last_message, has_sentinel) = (Instant::now(), true);
                        self.publishers.add(&line, leader.term);
                        if !report_sender
                            .send(WatchReport::SentinelLeader(leader))
                            .await
                        {
                            return Ok(());
                        }
                    }
                }
            }
        }
    }

    /// Returns the configured name of the primary.
    fn primary(&self) -> Option<&str> {
        match &self.sentinel {
            Sentinel::Named(name) => Some(name),
            Sentinel::IfPresent => None,
        }
    }

    /// Parses a line. Returns an error if it is an error reply, or names the primary by a host
    /// name without an address.
    pub async fn parse_line(&self, line: &[u8]) -> Result<ParsedLine, String> {
        let text = String::from_utf8_lossy(line);
        if text.starts_with('-') {
            return Err(format!("it answered {}", self.peer.quote(line)));
        }
        let fields: Vec<&str> = text.split(',').collect();
        let [_, _, _, _, name, address, port, epoch] = fields[..] else {
            return Ok(ParsedLine::Nothing);
        };
        if self.primary().is_some_and(|primary| primary != name) {
            return Ok(ParsedLine::OtherPrimary(self.peer.excerpt(name)));
        }
        let (Ok(port), Ok(term)) = (port.parse(), epoch.parse()) else {
            return Ok(ParsedLine::Nothing);
        };
        let address = self.find_address(address, port).await?;
        let name = self.peer.excerpt(name);
        Ok(ParsedLine::OurPrimary(SentinelLeader {
            name,
            address,
            term,
        }))
    }

    /// Returns the address for an IP address or a host name.
    async fn find_address(&self, name: &str, port: u16) -> Result<SocketAddr, String> {
        if let Ok(ip) = name.parse::<IpAddr>() {
            return Ok(SocketAddr::new(ip, port));
        }
        // In its own namespace, `redis-0.redis` is the name of a pod.
        let host = match &self.namespace {
            Some(namespace) if name.matches('.').count() == 1 => format!("{name}.{namespace}.svc"),
            Some(_) | None => name.to_owned(),
        };
        let address = match Host::parse(&format!("{host}:{port}")) {
            Ok(host) => self.hosts.resolve_leader(&host, self.peer.address).await,
            Err(_) => Err("it is not a name for DNS".to_owned()),
        };
        address.map_err(|why| {
            let name = self.peer.excerpt(name);
            format!("cannot look up \"{name}\", which the Sentinels report as the primary: {why}")
        })
    }
}

/// Content of a line.
#[derive(Debug, PartialEq, Eq)]
pub enum ParsedLine {
    /// Not about a primary.
    Nothing,
    /// About a primary with another name.
    OtherPrimary(String),
    /// About our primary.
    OurPrimary(SentinelLeader),
}

#[cfg(test)]
mod tests {
    use lb_host::network::resolver::SystemResolver;

    use super::*;

    #[tokio::test]
    async fn lines_of_sentinels_are_parsed() {
        let hosts = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&hosts, "10.0.0.13 redis-1.redis.shop.svc").unwrap();
        let resolver = SystemResolver {
            hosts: hosts.path().to_owned(),
            resolv_conf: "/dev/null".into(),
            ..SystemResolver::default()
        };
        let sentinels = SentinelWatch {
            peer: Peer::plain(SocketAddr::from(([10, 0, 0, 11], 6379))),
            timeout: Duration::ZERO,
            send: Vec::new(),
            user: None,
            sentinel: Sentinel::Named("cache".to_owned()),
            hosts: MemberHosts::new(resolver),
            namespace: Some("shop".to_owned()),
            uses_tls: false,
            publishers: Publishers::default(),
        };
        let id = "953ae6a589449c13ddefaee3538d356d287f509b";
        let our_primary = |leader: &str, term| {
            Ok(ParsedLine::OurPrimary(SentinelLeader {
                name: "cache".to_owned(),
                address: leader.parse().unwrap(),
                term,
            }))
        };

        // Messages as Redis 7.0 publishes them, and other lines that it sends.
        let table = [
            (
                format!("10.0.0.12,26379,{id},6,cache,10.0.0.11,6379,6"),
                our_primary("10.0.0.11:6379", 6),
            ),
            (
                format!("fd00::12,26379,{id},0,cache,fd00::11,6379,0"),
                our_primary("[fd00::11]:6379", 0),
            ),
            (
                format!("10.0.0.12,26379,{id},6,mymaster,10.0.0.11,6379,6"),
                Ok(ParsedLine::OtherPrimary("mymaster".into())),
            ),
            ("__sentinel__:hello".into(), Ok(ParsedLine::Nothing)),
            (
                "slave0:ip=10.0.0.12,port=6379,state=online".into(),
                Ok(ParsedLine::Nothing),
            ),
            (
                format!("1,2,{id},6,cache,10.0.0.11,x,6"),
                Ok(ParsedLine::Nothing),
            ),
            (
                "-NOAUTH Authentication\u{7} required.".into(),
                Err("it answered \"-NOAUTH Authentication\\u{7} required.\"".into()),
            ),
            (
                format!("10.0.0.12,26379,{id},6,cache,redis-1,6379,6"),
                Err(
                    "cannot look up \"redis-1\", which the Sentinels report as the primary: /dev/null \
                     has no DNS server; add a line such as \"nameserver 10.0.0.1\""
                        .into(),
                ),
            ),
            (
                format!("redis-2.redis,26379,{id},6,cache,redis-1.redis,6379,6"),
                our_primary("10.0.0.13:6379", 6),
            ),
        ];
        for (line, expected) in table {
            assert_eq!(
                sentinels.parse_line(line.as_bytes()).await,
                expected,
                "{line}"
            );
        }
    }
}
