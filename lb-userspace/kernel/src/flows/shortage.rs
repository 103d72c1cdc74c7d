//! Finds the connections whose room is needed for new ones, so that `min_idle_timeout` applies to them.
//!
//! The kernel path sends no keepalives, so it cannot tell a silent connection from a dead one. Within a
//! day, dead connections could use up the source ports, the table or a limit.

use std::collections::HashMap;
use std::io;
use std::mem::take;
use std::time::{Duration, Instant};

use aya::maps::{Array, MapData};
use lb_common::tables::service::ServiceId;
use lb_common::tables::target::{Load, Mode, Snat, Target, TargetId};
use lb_common::wire::addr::{Ipv4, Ipv6, Port};
use tracing::warn;

use super::sweep::IdlePolicy;
use crate::load::{Datapath, OpenError};
use crate::tables::Family;

/// Source ports and the table run short from this percentage on. A new connection only tries 17 ports,
/// so at three quarters, nearly one in a hundred would be refused.
const ROOM_PERCENT: u64 = 50;

/// A limit on connections runs short from this percentage on.
const LIMIT_PERCENT: u64 = 90;

/// The shortest time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_mins(10);

/// The shortages of both address families.
pub struct Shortages {
    pub(super) v4: Shortage<Ipv4>,
    pub(super) v6: Shortage<Ipv6>,
}

impl Shortages {
    /// Opens the maps of `datapath`.
    ///
    /// # Errors
    /// A map does not exist or has another type.
    pub fn open(datapath: &Datapath) -> Result<Self, OpenError> {
        Ok(Self {
            v4: Shortage::open(datapath)?,
            v6: Shortage::open(datapath)?,
        })
    }
}

/// What a sweep has counted.
#[derive(Default)]
struct Usage<A> {
    table_percent: u64,
    /// The source ports in use, by server. All services of a server share them.
    ports: HashMap<(A, Port), u64>,
    /// The open connections of each client, in the services that limit them.
    clients: HashMap<(ServiceId, A), u32>,
}

/// Judges the connections of one family by the counts of the previous sweep.
pub(super) struct Shortage<A: Family> {
    load: Array<MapData, Load>,
    service_load: Array<MapData, u32>,
    snats: Array<MapData, Snat<A>>,
    connections_max: u32,
    previous: Usage<A>,
    current: Usage<A>,
    /// What runs short for the targets that this sweep has asked about.
    causes: HashMap<TargetId, Option<&'static str>>,
    last_warning: Option<Instant>,
}

impl<A: Family> Shortage<A> {
    fn open(datapath: &Datapath) -> Result<Self, OpenError> {
        Ok(Self {
            load: datapath.reopen_typed_map("LOAD")?,
            service_load: datapath.reopen_typed_map("SERVICE_LOAD")?,
            snats: datapath.reopen_typed_map(A::SNATS)?,
            connections_max: datapath.current().connections_max(),
            previous: Usage::default(),
            current: Usage::default(),
            causes: HashMap::new(),
            last_warning: None,
        })
    }

    /// Counts an open connection in a service that limits the connections of each client.
    pub(super) fn count_client(&mut self, service: ServiceId, client: A) {
        *self.current.clients.entry((service, client)).or_default() += 1;
    }

    /// Counts the `connections` of a target. Closed ones keep their source ports for a while, too.
    pub(super) fn count_ports(&mut self, target: &Target<A>, connections: u64) {
        if target.mode() == Mode::Nat {
            let server = (target.server, target.port);
            *self.current.ports.entry(server).or_default() += connections;
        }
    }

    /// Ends a sweep, which has found this percentage of the table in use.
    pub(super) fn finish_sweep(&mut self, table_percent: u64) {
        self.current.table_percent = table_percent;
        self.previous = take(&mut self.current);
        self.causes.clear();
    }

    /// Returns true if an idle connection of `client` to a target takes room that runs short.
    pub(super) fn affects(
        &mut self,
        (id, target): (TargetId, &Target<A>),
        client: A,
        policy: &IdlePolicy,
    ) -> io::Result<bool> {
        let mut cause = match self.causes.get(&id) {
            Some(&cause) => cause,
            None => self.find_cause(id, target, policy)?,
        };
        self.causes.insert(id, cause);
        let open = self.previous.clients.get(&(target.service, client));
        if open.is_some_and(|&open| is_near(open, policy.client_connections)) {
            cause = Some("source.connections");
        }
        let is_due = |last: Instant| last.elapsed() >= WARNING_INTERVAL;
        if let Some(limit) = cause.filter(|_| self.last_warning.is_none_or(is_due)) {
            self.last_warning = Some(Instant::now());
            warn!(
                limit,
                "there is little room for new connections, so idle ones expire after \
                 min_idle_timeout; raise the limit, or set idle_timeout"
            );
        }
        Ok(cause.is_some())
    }

    /// Returns the key of the limit that runs short for all clients of a target.
    fn find_cause(
        &self,
        id: TargetId,
        target: &Target<A>,
        policy: &IdlePolicy,
    ) -> io::Result<Option<&'static str>> {
        let open = |id: TargetId| {
            let load = self.load.get(&id.0, 0).map_err(io::Error::other)?;
            io::Result::Ok(load.connections)
        };
        let of_service = self.service_load.get(&target.service.0.into(), 0);
        let of_service = of_service.map_err(io::Error::other)?;
        let mut ports = 0;
        for offset in 0..u32::from(target.snat_count) {
            let snat = self.snats.get(&(u32::from(target.first_snat) + offset), 0);
            ports += u64::from(snat.map_err(io::Error::other)?.port_count);
        }
        let used_ports = self.previous.ports.get(&(target.server, target.port));
        let causes = [
            (
                target.mode() == Mode::Nat
                    && used_ports.is_some_and(|used| used * 100 >= ports * ROOM_PERCENT),
                "snat.ports",
            ),
            (
                self.previous.table_percent >= ROOM_PERCENT,
                "limits.connections",
            ),
            (
                is_near(open(TargetId::NONE)?, Some(self.connections_max)),
                "limits.max_connections",
            ),
            (
                is_near(of_service, policy.max_connections)
                    || is_near(open(id)?, Some(target.connections_max)),
                "max_connections",
            ),
        ];
        Ok(causes.iter().find(|cause| cause.0).map(|cause| cause.1))
    }
}

/// Returns true if this many connections nearly reach a limit. A limit of 0 means no limit.
fn is_near(open: u32, limit: Option<u32>) -> bool {
    limit.is_some_and(|max| max != 0 && u64::from(open) * 100 >= u64::from(max) * LIMIT_PERCENT)
}
