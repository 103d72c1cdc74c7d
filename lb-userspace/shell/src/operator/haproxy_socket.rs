//! A socket for the tools and scripts that use the stats socket of HAProxy.
//!
//! As with HAProxy, a client sends one line, which may have several commands, and the socket is
//! closed after the answer. After the command `prompt`, the client can send more lines.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use lb_api::{ChangeRequest, Concern, HaproxyAction, Urgency, interpret_haproxy_command, path};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::operator::admin::{BindError, Query, QueryError, Socket, ask};
use crate::operator::connections::{ClientConnection, accept_clients};
use crate::operator::snapshot::SnapshotCache;

/// Name of the socket in the run directory.
pub const SOCKET_NAME: &str = "haproxy.sock";

/// Maximum number of clients at the same time.
const CLIENTS_MAX: usize = 16;

/// How long a client may take to send its next line.
const LINE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of bytes that a client can send.
const REQUEST_MAX: u64 = 1 << 20;

/// The socket at the path of `[haproxy_socket]`.
#[derive(Debug)]
pub struct FurtherSocket {
    queries: mpsc::Sender<Query>,
    /// The path of the socket in the run directory.
    usual_path: PathBuf,
    open: Option<(PathBuf, JoinHandle<()>)>,
    concern: Option<Concern>,
}

impl FurtherSocket {
    /// Opens nothing yet.
    pub fn new(queries: mpsc::Sender<Query>, run_dir: &Path) -> Self {
        Self {
            queries,
            usual_path: run_dir.join(SOCKET_NAME),
            open: None,
            concern: None,
        }
    }

    /// Moves the socket to `path`. A failure is not retried, because HAProxy may still own the path.
    pub fn configure(&mut self, path: Option<&Path>) {
        self.concern = None;
        if let Some((_, task)) = self.open.take_if(|open| Some(&*open.0) != path) {
            task.abort();
        }
        let leads_here = |path: &Path| {
            path == self.usual_path || path.read_link().is_ok_and(|it| it == self.usual_path)
        };
        let Some(path) = path.filter(|path| self.open.is_none() && !leads_here(path)) else {
            return;
        };
        let (wanted, usual) = (path.display(), self.usual_path.display());
        let link = format!(
            "Write `L+ {wanted} - - - - {usual}` into /etc/tmpfiles.d/lb-haproxy.conf, and run \
             `systemd-tmpfiles --create && lb reload`."
        );
        if is_hidden(
            path,
            &std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default(),
        ) {
            self.concern = Some(Concern {
                urgency: Urgency::Note,
                what: format!(
                    "Scripts only reach lb at {wanted} through a link, which lb cannot see."
                ),
                mend: link,
                manual: "reference/configuration.md#haproxy_socket-scripts-for-haproxy".to_owned(),
            });
            return;
        }
        let mend = match Socket::bind(path) {
            Ok(socket) => {
                let task = tokio::spawn(serve(socket, self.queries.clone()));
                self.open = Some((path.to_owned(), task));
                return;
            }
            Err(BindError::InUse { .. }) => {
                "Another program has it. Stop that, and run `lb reload`.".to_owned()
            }
            Err(_) => format!("lb may not create it. {link}"),
        };
        self.concern = Some(Concern {
            urgency: Urgency::Soon,
            what: format!("Scripts do not reach lb at {wanted}."),
            mend,
            manual: "reference/configuration.md#haproxy_socket-scripts-for-haproxy".to_owned(),
        });
    }

    /// Returns a message if the socket could not be opened.
    pub fn concern(&self) -> Option<Concern> {
        self.concern.clone()
    }
}

/// Returns true if systemd shows this process another directory than all others, as with `PrivateTmp`
/// and `ProtectHome`.
fn is_hidden(path: &Path, mountinfo: &str) -> bool {
    mountinfo.lines().any(|line| {
        let mut fields = line.split(' ').skip(3);
        let (root, mount_point) = (fields.next().unwrap_or_default(), fields.next());
        (root.contains("/systemd-private-") || root.contains("/systemd/inaccessible/"))
            && mount_point.is_some_and(|directory| path.starts_with(directory))
    })
}

/// Answers clients until the future is dropped, which deletes the socket.
pub async fn serve(socket: Socket, queries: mpsc::Sender<Query>) {
    let (listener, _socket_file) = socket.into_parts();
    let snapshots = SnapshotCache::new(queries.clone());
    accept_clients(listener, CLIENTS_MAX, |stream, connection| {
        let agent = (snapshots.clone(), queries.clone());
        async move {
            let result = answer(stream, &connection, &agent).await;
            result.map_err(|error| error.to_string())
        }
    })
    .await;
}

/// The ways to the main loop.
type Agent = (SnapshotCache, mpsc::Sender<Query>);

/// Answers the lines of one client.
async fn answer(
    mut stream: UnixStream,
    connection: &ClientConnection,
    agent: &Agent,
) -> io::Result<()> {
    let (reader, mut writer) = stream.split();
    let mut lines = BufReader::new(reader.take(REQUEST_MAX)).lines();
    let mut is_interactive = false;
    while let Some(line) = timeout(LINE_TIMEOUT, lines.next_line()).await?? {
        let _request_in_progress = connection.begin_request();
        for command in line.split(';').map(str::trim) {
            match command {
                "" => {}
                "prompt" => is_interactive = !is_interactive,
                "quit" => return Ok(()),
                command => {
                    let response = respond(command, agent).await;
                    let response = response.unwrap_or_else(|error| format!("{error}\n"));
                    writer.write_all(response.as_bytes()).await?;
                    writer.write_all(b"\n").await?;
                }
            }
        }
        if !is_interactive {
            break;
        }
        writer.write_all(b"\n> ").await?;
    }
    writer.shutdown().await
}

/// Returns the response to one command.
async fn respond(command: &str, (snapshots, queries): &Agent) -> Result<String, QueryError> {
    let snapshot = snapshots.latest().await?;
    let time_limit = path::response_timeout(path::OVERRIDES);
    match interpret_haproxy_command(command, &snapshot.status, &snapshot.stats) {
        HaproxyAction::Answer(text) => return Ok(text),
        HaproxyAction::Change(change) => {
            // Like that of HAProxy, the socket belongs to one balancer.
            let request = ChangeRequest {
                change,
                local: true,
            };
            ask(queries, time_limit, |reply| Query::Change(request, reply)).await?;
        }
        HaproxyAction::Reset(server) => {
            ask(queries, time_limit, |reply| {
                Query::ResetServer(server, reply)
            })
            .await?;
        }
    }
    // Scripts read the state again at once.
    snapshots.newer_than(Instant::now()).await?;
    Ok(String::new())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_private_directories_of_a_unit_are_hidden() {
        let mounts = "1 0 8:1 / / ro - ext4 /dev/sda1 rw\n\
                      2 1 8:1 /tmp/systemd-private-1f-lb.service-Zx/tmp /tmp rw - ext4 /dev/sda1 rw\n\
                      3 1 0:9 /systemd/inaccessible/dir /home ro - tmpfs tmpfs rw";
        let paths = ["/tmp/a.sock", "/home/me/a.sock", "/run/a.sock"];
        assert_eq!(
            paths.map(|path| super::is_hidden(path.as_ref(), mounts)),
            [true, true, false]
        );
    }

    use super::*;
    use crate::operator::snapshot::tests::snapshot;

    /// Sends `request` to a socket with fixed data, and returns the response.
    async fn ask(request: &str) -> String {
        ask_after(0, request).await
    }

    /// Like [`ask`], but first connects `idle_clients` clients that send nothing.
    async fn ask_after(idle_clients: usize, request: &str) -> String {
        let (queries, mut query_receiver) = mpsc::channel(16);
        tokio::spawn(async move {
            while let Some(query) = query_receiver.recv().await {
                if let Query::Snapshot(answer) = query {
                    drop(answer.send(Ok(snapshot())));
                }
            }
        });
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(SOCKET_NAME);
        let socket = Socket::bind(&path).unwrap();
        let server = tokio::spawn(serve(socket, queries));
        let mut idle = Vec::new();
        for _ in 0..idle_clients {
            idle.push(UnixStream::connect(&path).await.unwrap());
        }
        let mut stream = UnixStream::connect(&path).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        let read = stream.read_to_string(&mut response);
        timeout(LINE_TIMEOUT / 2, read).await.unwrap().unwrap();
        server.abort();
        response
    }

    #[tokio::test]
    async fn each_command_has_the_format_of_haproxy() {
        let stat = ask("show stat -1 4 -1\n").await;
        assert!(stat.starts_with("# pxname,svname,"), "{stat}");
        assert!(stat.ends_with(",\n\n"), "{stat}");
        let info = ask("show info\n").await;
        assert!(info.starts_with("Name: lb\nVersion: "), "{info}");
        let state = ask("show servers state\n").await;
        let mut lines = state.lines();
        assert_eq!(lines.next(), Some("1"));
        let columns = lines.next().unwrap().split(' ').count() - 1;
        let server = lines.next().unwrap();
        assert_eq!(server.split(' ').count(), columns, "{state}");
        let unknown = ask("shutdown frontend web\n").await;
        assert!(
            unknown.starts_with("Unknown command: 'shutdown"),
            "{unknown}"
        );
    }

    #[tokio::test]
    async fn idle_clients_do_not_block_new_clients() {
        let info = ask_after(2 * CLIENTS_MAX, "show info\n").await;
        assert!(info.starts_with("Name: lb\n"), "{info}");
    }

    #[tokio::test]
    async fn with_a_prompt_a_client_can_send_more_lines() {
        let response = ask("prompt\nshow info\nshow info;quit\n").await;
        assert!(response.starts_with("\n> Name: lb\n"), "{response}");
        assert_eq!(response.matches("Name: lb").count(), 2, "{response}");
    }
}
