//! Terminal output: log lines, and below them a table that is updated in place. If the output is
//! not a terminal, a summary is printed as a log line whenever it changes.

use std::fmt::Write as _;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::Instant;

use lb_lab::balancer::{READ_SERVICE, Status, WRITE_SERVICE};
use lb_lab::cluster::RaftCluster;

/// Shown while the agent is not running or does not answer.
const NO_ANSWER: &str = "lb does not answer";

/// The terminal, from the current line downwards.
pub struct View {
    is_terminal: bool,
    /// Number of lines of the table on the screen.
    table_lines: usize,
    /// The last summary that was printed.
    last_summary: String,
    started: Instant,
}

impl View {
    pub fn new() -> Self {
        Self {
            is_terminal: io::stdout().is_terminal(),
            table_lines: 0,
            last_summary: String::new(),
            started: Instant::now(),
        }
    }

    /// Prints a log line with the time since the start.
    pub fn log(&mut self, line: &str) {
        let seconds = self.started.elapsed().as_secs_f64();
        let erase_sequence = self.erase();
        self.table_lines = 0;
        print(&format!("{erase_sequence}[{seconds:6.1} s] {line}\n"));
    }

    /// Shows the current state.
    pub fn show(&mut self, snapshot: &Snapshot) {
        self.draw(&snapshot.table(), snapshot.summary());
    }

    /// Shows that `lb` does not answer.
    pub fn show_no_answer(&mut self) {
        self.draw(&format!("\n  {NO_ANSWER}\n"), NO_ANSWER.to_owned());
    }

    /// On a terminal, replaces the table. Otherwise prints the summary if it has changed.
    fn draw(&mut self, table: &str, summary: String) {
        if self.is_terminal {
            let erase_sequence = self.erase();
            self.table_lines = table.lines().count();
            print(&format!("{erase_sequence}{table}"));
        } else if summary != self.last_summary {
            self.log(&summary);
            self.last_summary = summary;
        }
    }

    /// Returns the escape sequence that removes the table from the screen.
    fn erase(&self) -> String {
        match self.table_lines {
            0 => String::new(),
            // Moves the cursor up to the start of the table and clears the rest of the screen.
            lines => format!("\x1b[{lines}F\x1b[J"),
        }
    }
}

/// Prints `text` and ignores errors, because the reader of a pipe may exit before this program
/// does.
fn print(text: &str) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

/// The state at one point in time.
pub struct Snapshot {
    servers: Vec<ServerLine>,
    leader: Option<String>,
    write: Vec<String>,
    read: Vec<String>,
    problem: Option<String>,
}

struct ServerLine {
    name: String,
    state: String,
    role: String,
    pid: Option<u32>,
    write_connections: u64,
    read_connections: u64,
}

impl Snapshot {
    pub fn new(status: &Status, cluster: &RaftCluster) -> Self {
        let connections = |service: &str, server: &str| {
            status
                .services
                .iter()
                .filter(|candidate| candidate.name == service)
                .flat_map(|service| &service.targets)
                .filter(|target| target.server == server)
                .map(|target| target.connections)
                .sum()
        };
        let servers = status.pools.iter().flat_map(|pool| &pool.servers);
        let servers = servers.zip(cluster.ids()).map(|(server, id)| ServerLine {
            name: server.name.clone(),
            state: server.state.clone(),
            role: server.role.clone(),
            pid: cluster.pid(id),
            write_connections: connections(WRITE_SERVICE, &server.name),
            read_connections: connections(READ_SERVICE, &server.name),
        });
        let owned = |names: Vec<&str>| names.into_iter().map(str::to_owned).collect();
        Self {
            servers: servers.collect(),
            leader: status.pools.iter().find_map(|pool| pool.leader.clone()),
            write: owned(status.targets(WRITE_SERVICE)),
            read: owned(status.targets(READ_SERVICE)),
            problem: status.pools.iter().find_map(|pool| pool.problem.clone()),
        }
    }

    fn table(&self) -> String {
        let mut table = format!(
            "\n  {:<8}{:<8}{:<10}{:<9}{:>13}{:>13}\n",
            "node", "state", "role", "pid", "write conns", "read conns"
        );
        for line in &self.servers {
            let ServerLine {
                name,
                state,
                role,
                pid,
                write_connections,
                read_connections,
            } = line;
            let pid = pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
            let _ = writeln!(
                table,
                "  {name:<8}{state:<8}{role:<10}{pid:<9}{write_connections:>13}{read_connections:>13}"
            );
        }
        let _ = writeln!(
            table,
            "  writes go to {}, reads to {}{}",
            format_names(&self.write),
            format_names(&self.read),
            self.problem_text()
        );
        table
    }

    /// Returns the state as one line. Leaves out the connection counts, because they change all the
    /// time.
    fn summary(&self) -> String {
        let servers: Vec<String> = self
            .servers
            .iter()
            .map(|server| format!("{} {} {}", server.name, server.state, server.role))
            .collect();
        format!(
            "leader {}; writes to {}, reads to {}; {}{}",
            self.leader.as_deref().unwrap_or("none"),
            format_names(&self.write),
            format_names(&self.read),
            servers.join(", "),
            self.problem_text()
        )
    }

    fn problem_text(&self) -> String {
        self.problem
            .as_ref()
            .map_or_else(String::new, |problem| format!(" ({problem})"))
    }
}

fn format_names(targets: &[String]) -> String {
    match targets {
        [] => "no server".to_owned(),
        targets => targets.join(" and "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_snapshot() -> Snapshot {
        let server = |name: &str, role: &str, pid| ServerLine {
            name: name.into(),
            state: "UP".into(),
            role: role.into(),
            pid,
            write_connections: 4,
            read_connections: 0,
        };
        Snapshot {
            servers: vec![
                server("n1", "leader", Some(71)),
                server("n2", "replica", None),
            ],
            leader: Some("n1".into()),
            write: vec!["n1".into()],
            read: vec!["n2".into()],
            problem: None,
        }
    }

    #[test]
    fn the_table_has_a_line_for_each_node() {
        let table = sample_snapshot().table();
        let lines: Vec<Vec<&str>> = table
            .lines()
            .map(|line| line.split_whitespace().collect())
            .collect();
        assert_eq!(lines[2], ["n1", "UP", "leader", "71", "4", "0"]);
        assert_eq!(lines[3], ["n2", "UP", "replica", "-", "4", "0"]);
        assert!(table.ends_with("writes go to n1, reads to n2\n"));
    }

    #[test]
    fn the_summary_changes_with_roles_and_not_with_connections() {
        let summary = sample_snapshot().summary();
        let mut busy = sample_snapshot();
        busy.servers[0].write_connections = 5;
        assert_eq!(busy.summary(), summary);
        let mut without_leader = sample_snapshot();
        without_leader.write.clear();
        without_leader.leader = None;
        without_leader.problem = Some("two servers claim to lead".into());
        assert_eq!(
            without_leader.summary(),
            "leader none; writes to no server, reads to n2; n1 UP leader, n2 UP replica \
             (two servers claim to lead)"
        );
    }
}
