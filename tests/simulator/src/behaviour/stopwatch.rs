//! Measures what the clients of one service see after an event, through `lb` and the plain balancer.

use std::time::Duration;

use crate::checker::{PlainBalancer, Service, View, Work};
use crate::servers::{Host, Servers};

/// The time from the event until something has happened. `None`: it has not happened.
pub type Delay = Option<Duration>;

/// The delays through one balancer.
#[derive(Clone, Copy, Default)]
pub struct Delays {
    /// From then on, each new connection gets a right and working server.
    pub new: Delay,
    /// The balancer ends an idle connection to the server.
    pub idle: Delay,
    /// The balancer ends a connection that is in a transaction.
    pub working: Delay,
}

pub struct Stopwatch {
    pub service: Service,
    /// The server whose connections are watched.
    host: Host,
    /// The plain balancer's backend of these connections. Without replicas, it is that of the writes.
    backend: Service,
    /// False if the server had no connections of this service.
    pub has_connections: bool,
    pub lb: Delays,
    pub plain: Delays,
}

impl Stopwatch {
    /// Must be called just before the event.
    pub fn start(service: Service, host: Host, view: &View, plain: &PlainBalancer) -> Self {
        Self {
            service,
            host,
            backend: match plain.is_up(service, host) {
                true => service,
                false => Service::Write,
            },
            has_connections: view.targets(service).contains(&host),
            lb: Delays::default(),
            plain: Delays::default(),
        }
    }

    /// Records the tick at this time after the event.
    pub fn advance(
        &mut self,
        time: Duration,
        servers: &Servers,
        view: &View,
        plain: &PlainBalancer,
    ) {
        let Self { service, host, .. } = *self;
        let serves = |&target: &Host| {
            view.is_right(servers, service, target)
                && view.hears(servers, target)
                && servers.is_connected(target)
                && !servers.word(target).is_lagging
        };
        let all_serve = |targets: &[Host]| !targets.is_empty() && targets.iter().all(serves);

        let is_reset = view.resets.contains(&(service, host));
        let ends = |work| is_reset || view.closes.contains(&(service, host, work));
        self.lb.record(time, all_serve(view.targets(service)), ends);

        // As with `on-marked-down shutdown-sessions`.
        let is_down = !plain.is_up(self.backend, host);
        let targets = &plain.targets[service as usize];
        self.plain.record(time, all_serve(targets), |_| is_down);
    }
}

impl Delays {
    fn record(&mut self, time: Duration, is_served: bool, ends: impl Fn(Work) -> bool) {
        self.new = is_served.then_some(self.new.unwrap_or(time));
        if ends(Work::Idle) {
            self.idle.get_or_insert(time);
        }
        if ends(Work::Transaction) {
            self.working.get_or_insert(time);
        }
    }
}
