//! The state of `lb top`, and how key presses change it. This module does not use the terminal.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use lb_api::{Change, Concern, PoolStatus, Role, ServerState, ServerStatus, rate};
use lb_config::{AdminState, PoolName, ServerKey, ServerName, ServiceName, words};

use super::poller::{Snapshot, Update};

/// Number of rows for PgUp and PgDn.
const PAGE_ROWS: usize = 10;

/// A request of the user that the main loop must carry out, because the view does no IO.
#[derive(Debug, PartialEq)]
pub(super) enum UserRequest {
    Quit,
    /// Draw the whole screen again, because another program has written to it.
    Redraw,
    Change(Change),
}

words! {
    /// The sort order of servers.
    pub enum Sort {
        /// By pool, in the order of the configuration.
        Name = "name",
        /// Servers that are not UP first.
        State = "state",
        /// By open connections.
        Open = "open",
        /// By new connections per second.
        Connections = "conn/s",
        /// By bytes per second.
        Traffic = "bytes/s",
    }
}

impl Sort {
    fn next(self) -> Self {
        let index = Self::ALL.iter().position(|&order| order == self);
        Self::ALL[index.map_or(0, |index| (index + 1) % Self::ALL.len())]
    }
}

/// The mode of the view. It decides what is shown and what the keys do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// The list of servers.
    List,
    /// The filter is edited.
    Filter,
    /// The details of one server.
    Details,
    /// The list of keys.
    Help,
    /// The user is asked to confirm this new state for the selected server.
    Confirm(AdminState),
}

/// Open connections, and rates per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Load {
    pub(super) open: u64,
    pub(super) connections: f64,
    pub(super) requests: f64,
    pub(super) bytes_in: f64,
    pub(super) bytes_out: f64,
}

/// Totals of counters.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    open: u64,
    connections: u64,
    requests: u64,
    bytes_in: u64,
    bytes_out: u64,
}

impl Totals {
    fn load(self, previous: Self, elapsed: Duration) -> Load {
        Load {
            open: self.open,
            connections: rate(previous.connections, self.connections, elapsed),
            requests: rate(previous.requests, self.requests, elapsed),
            bytes_in: rate(previous.bytes_in, self.bytes_in, elapsed),
            bytes_out: rate(previous.bytes_out, self.bytes_out, elapsed),
        }
    }
}

/// The state of the view.
#[derive(Debug)]
pub(super) struct View {
    pub(super) snapshot: Snapshot,
    servers: HashMap<ServerKey, (Totals, Load)>,
    services: HashMap<ServiceName, (Totals, Load)>,
    /// Problems and warnings, the most urgent first, as in `lb status`.
    pub(super) concerns: Vec<Concern>,
    /// If the agent does not respond: the reason.
    pub(super) disconnected: Option<String>,
    pub(super) sort: Sort,
    pub(super) filter: String,
    pub(super) mode: Mode,
    /// The result of the last change.
    pub(super) message: Option<String>,
    pub(super) selected: Option<ServerKey>,
    /// Index of the first visible server.
    pub(super) offset: usize,
}

impl View {
    pub(super) fn new(snapshot: Snapshot) -> Self {
        let mut view = Self {
            servers: HashMap::new(),
            services: HashMap::new(),
            concerns: snapshot.concerns(&[]),
            disconnected: None,
            sort: Sort::Name,
            filter: String::new(),
            mode: Mode::List,
            message: None,
            selected: None,
            offset: 0,
            snapshot,
        };
        view.update_rates(Duration::ZERO);
        view.select_row(0);
        view
    }

    /// Processes a message from the poller.
    pub(super) fn update(&mut self, update: Update) {
        match update {
            Update::Snapshot(snapshot) => {
                let elapsed = snapshot.at - self.snapshot.at;
                self.concerns = snapshot.concerns(&self.snapshot.stats.verdicts);
                self.snapshot = *snapshot;
                self.disconnected = None;
                self.update_rates(elapsed);
                if self.selected_server().is_none() {
                    self.select_row(0);
                    // The selected server no longer exists. Return to the list, so that the next
                    // key does not act on another server.
                    if matches!(self.mode, Mode::Confirm(_) | Mode::Details) {
                        self.mode = Mode::List;
                    }
                }
            }
            Update::Disconnected(reason) => self.disconnected = Some(reason),
            Update::ChangeResult(result) => self.message = Some(result),
        }
    }

    /// Calculates the totals and rates of servers and services.
    fn update_rates(&mut self, elapsed: Duration) {
        let Snapshot { status, stats, .. } = &self.snapshot;
        let services = status.services.iter();
        let pools: HashMap<&ServiceName, &PoolName> = services
            .map(|service| (&service.name, &service.pool))
            .collect();
        let mut servers: HashMap<ServerKey, Totals> = HashMap::new();
        let mut services: HashMap<ServiceName, Totals> = HashMap::new();
        for target in &stats.targets {
            let Some(&pool) = pools.get(&target.service) else {
                continue;
            };
            let server = servers.entry((pool.clone(), target.server.clone()));
            let service = services.entry(target.service.without_address());
            // In the mode `http`, a target counts requests, and the service has the connections.
            let all = [
                (server.or_default(), true),
                (service.or_default(), target.requests.is_none()),
            ];
            for (totals, has_connections) in all {
                if has_connections {
                    totals.open += target.open;
                    totals.connections += target.connections;
                }
                totals.bytes_in += target.bytes_in;
                totals.bytes_out += target.bytes_out;
            }
        }
        for service in &stats.services {
            if let Some(open) = service.open {
                let totals = services
                    .entry(service.service.without_address())
                    .or_default();
                totals.open += open;
                totals.connections += service.connections;
                totals.requests += service.requests.map_or(0, |requests| requests.total);
            }
        }
        self.servers = compute_rates(servers, &self.servers, elapsed);
        self.services = compute_rates(services, &self.services, elapsed);
    }

    pub(super) fn server_load(&self, pool: &PoolName, server: &ServerName) -> Load {
        let known = self.servers.get(&(pool.clone(), server.clone()));
        known.map(|(_, load)| *load).unwrap_or_default()
    }

    pub(super) fn service_load(&self, service: &ServiceName) -> Load {
        let known = self.services.get(service);
        known.map(|(_, load)| *load).unwrap_or_default()
    }

    /// Returns the sum of all services.
    pub(super) fn load(&self) -> Load {
        let loads = self.services.values().map(|(_, load)| load);
        loads.fold(Load::default(), |sum, service_load| Load {
            open: sum.open + service_load.open,
            connections: sum.connections + service_load.connections,
            requests: sum.requests + service_load.requests,
            bytes_in: sum.bytes_in + service_load.bytes_in,
            bytes_out: sum.bytes_out + service_load.bytes_out,
        })
    }

    /// Returns the servers that match the filter, in their sort order.
    pub(super) fn rows(&self) -> Vec<(&PoolStatus, &ServerStatus)> {
        let rows = self.snapshot.status.servers();
        let mut rows: Vec<_> = rows
            .filter(|(pool, server)| self.matches_filter(pool, server))
            .collect();
        let load = |(pool, server): &(&PoolStatus, &ServerStatus)| {
            self.server_load(&pool.name, &server.name)
        };
        match self.sort {
            Sort::Name => {}
            Sort::State => rows.sort_by_key(|(_, server)| match server.state {
                ServerState::Down => 0,
                ServerState::Maint => 1,
                ServerState::Drain => 2,
                ServerState::Up => 3,
            }),
            Sort::Open => rows.sort_by_cached_key(|row| Reverse(load(row).open)),
            Sort::Connections => {
                rows.sort_by_cached_key(|row| Reverse((load(row).connections * 10.0) as u64));
            }
            Sort::Traffic => rows.sort_by_cached_key(|row| {
                let load = load(row);
                Reverse((load.bytes_in + load.bytes_out) as u64)
            }),
        }
        rows
    }

    /// Returns true if the row contains all words of the filter.
    fn matches_filter(&self, pool: &PoolStatus, server: &ServerStatus) -> bool {
        if self.filter.is_empty() {
            return true;
        }
        let code = server.check.as_ref().map_or("", |check| &check.code);
        let (state, role) = (server.state, role(pool, server));
        let row = format!("{}/{} {state} {role} {code}", pool.name, server.name);
        let row = row.to_lowercase();
        let mut words = self.filter.split_whitespace();
        words.all(|word| row.contains(&word.to_lowercase()))
    }

    /// Returns the selected server, if it still exists.
    pub(super) fn selected_server(&self) -> Option<(&PoolStatus, &ServerStatus)> {
        let (pool, server) = self.selected.as_ref()?;
        let pool = self.snapshot.status.pool(pool)?;
        let server = pool.servers.iter().find(|status| status.name == *server)?;
        Some((pool, server))
    }

    /// Returns the row of the selected server.
    pub(super) fn selected_row(&self) -> Option<usize> {
        let (pool, server) = self.selected.as_ref()?;
        let rows = self.rows();
        rows.iter()
            .position(|row| (&row.0.name, &row.1.name) == (pool, server))
    }

    /// Selects the server in the row `index`, or in the last row if `index` is too large.
    fn select_row(&mut self, index: usize) {
        let rows = self.rows();
        let row = rows.get(index).or(rows.last());
        self.selected = row.map(|(pool, server)| (pool.name.clone(), server.name.clone()));
    }

    /// Handles a key.
    pub(super) fn handle_key(&mut self, key: KeyEvent) -> Option<UserRequest> {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return match key.code {
                KeyCode::Char('c') => Some(UserRequest::Quit),
                KeyCode::Char('l') => Some(UserRequest::Redraw),
                _ => None,
            };
        }
        self.message = None;
        match self.mode.clone() {
            Mode::List => return self.handle_list_key(key.code),
            Mode::Filter => self.handle_filter_key(key.code),
            Mode::Details => match key.code {
                KeyCode::Char('d' | 'r' | 'q') => return self.handle_list_key(key.code),
                _ => self.mode = Mode::List,
            },
            Mode::Help => self.mode = Mode::List,
            Mode::Confirm(state) => {
                self.mode = Mode::List;
                let is_confirmed = matches!(key.code, KeyCode::Char('y' | 'Y'));
                let (pool, server) = self.selected.clone().filter(|_| is_confirmed)?;
                return Some(UserRequest::Change(Change::State {
                    pool,
                    server,
                    state,
                    deadline_ms: None,
                }));
            }
        }
        None
    }

    fn handle_list_key(&mut self, key: KeyCode) -> Option<UserRequest> {
        let index = self.selected_row().unwrap_or(0);
        match key {
            KeyCode::Char('q') => return Some(UserRequest::Quit),
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Up | KeyCode::Char('k') => self.select_row(index.saturating_sub(1)),
            KeyCode::Down | KeyCode::Char('j') => self.select_row(index + 1),
            KeyCode::PageUp => self.select_row(index.saturating_sub(PAGE_ROWS)),
            KeyCode::PageDown => self.select_row(index + PAGE_ROWS),
            KeyCode::Home => self.select_row(0),
            KeyCode::End => self.select_row(usize::MAX),
            KeyCode::Char('/') => self.mode = Mode::Filter,
            KeyCode::Char('s') => self.sort = self.sort.next(),
            KeyCode::Char('?' | 'h') => self.mode = Mode::Help,
            KeyCode::Enter if self.selected_server().is_some() => self.mode = Mode::Details,
            KeyCode::Char('d') if self.selected_server().is_some() => {
                self.mode = Mode::Confirm(AdminState::Drain);
            }
            KeyCode::Char('r') if self.selected_server().is_some() => {
                self.mode = Mode::Confirm(AdminState::Ready);
            }
            _ => {}
        }
        None
    }

    fn handle_filter_key(&mut self, key: KeyCode) {
        match key {
            KeyCode::Enter => self.mode = Mode::List,
            KeyCode::Esc => {
                self.filter.clear();
                self.mode = Mode::List;
            }
            KeyCode::Backspace => drop(self.filter.pop()),
            KeyCode::Char(letter) => self.filter.push(letter),
            _ => {}
        }
        if self.selected_row().is_none() {
            self.select_row(0);
        }
    }
}

/// Calculates the rates since the totals in `previous`.
fn compute_rates<K: Eq + std::hash::Hash>(
    current: HashMap<K, Totals>,
    previous: &HashMap<K, (Totals, Load)>,
    elapsed: Duration,
) -> HashMap<K, (Totals, Load)> {
    let load = |(name, totals): (K, Totals)| {
        let previous = previous.get(&name).map(|(previous, _)| *previous);
        // A new server or service has no previous totals. Its rate is reported as 0, because its
        // totals may include traffic from before this interval.
        let load = totals.load(previous.unwrap_or(totals), elapsed);
        (name, (totals, load))
    };
    current.into_iter().map(load).collect()
}

/// Returns the role for display, or a dash.
pub(super) fn role(pool: &PoolStatus, server: &ServerStatus) -> &'static str {
    let label = pool.role_label(server);
    if label == Role::Unknown.word() {
        "-"
    } else {
        label
    }
}
