//! Replicates connections between balancers: reads the connections that this balancer forwards, and
//! adds the connections that another balancer forwards.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::ops::AddAssign;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use aya::maps::MapData;
use aya::programs::ProgramFd;
use lb_common::base::mapped::Mapped;
use lb_common::base::order;
use lb_common::tables::flow::{Direction, Flow, FlowKey, Progress, TargetVersion, Tick};
use lb_common::tables::layout::bytes_of;
use lb_common::tables::pending_header::PendingHeader;
use lb_common::tables::reap_list::Candidate;
use lb_common::tables::replication::{
    CHANGE_OF_IPV6, CHANGES_CAPACITY, REPLICATED_MAX, ReplicaMark, ReplicatedConnection,
    ReplicationResult, ReportedConnection, change_index, reported_progress,
};
use lb_common::tables::target::{Generation, Hop, Mode, Target, TargetId};
use lb_common::wire::addr::{Ipv4, Ipv6, Mac};
use lb_host::network::interface::Interface;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};

use super::cpu_meter::CpuMeter;
use super::known_peers::KnownPeers;
use super::sweep::time_before;
use super::table::{FamilyFlows, FlowMaps, Generations, SLICE};
use crate::bpf_syscall::run_program;
use crate::clock;
use crate::load::{Datapath, OpenError};
use crate::tables::Family;

/// Connections to report, and the targets that they use.
#[derive(Debug, Default)]
pub struct Reports {
    /// Connections over IPv4.
    pub v4: Vec<ReportedConnection<Ipv4>>,
    /// Connections over IPv6.
    pub v6: Vec<ReportedConnection<Ipv6>>,
    /// The targets that these connections use, each with its generation.
    pub targets: BTreeMap<TargetId, u32>,
}

impl Reports {
    /// Removes all connections.
    pub fn clear(&mut self) {
        self.v4.clear();
        self.v6.clear();
        self.targets.clear();
    }
}

/// Connections that this balancer does not report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Excluded<'a> {
    /// No connection is excluded, because only this balancer forwards packets.
    Nothing,
    /// Open connections that the balancers with these table IDs have reported. If several balancers
    /// forward packets, a FIN may reach only this one, so closing connections are still reported.
    OpenFrom(&'a [u32]),
    /// Connections that other balancers have reported, unless their FIN or RST has passed this one. The
    /// roles follow the traffic with a delay, and only that of clients.
    Replicated,
}

impl Excluded<'_> {
    fn contains<A: Family>(self, flow: &Flow<A>) -> bool {
        let origin = ReplicaMark::of(flow).map(|mark| mark.origin);
        match self {
            Self::Nothing => false,
            Self::OpenFrom(tables) => {
                origin.is_some_and(|origin| tables.contains(&origin))
                    && reported_progress(flow.progress()) == Progress(0)
            }
            Self::Replicated => origin.is_some() && !flow.progress().contains(Progress::END_SEEN),
        }
    }
}

/// Reads the connections of this balancer.
pub struct ConnectionReader {
    table: FlowMaps,
    changes: ChangeReader,
    peers: Arc<KnownPeers>,
    interfaces: Vec<Interface>,
    /// The next bucket of the current full sync, and whether it belongs to IPv6.
    next: (u32, bool),
}

impl ConnectionReader {
    /// Opens the tables of `datapath`, with a reader for each of `count` other balancers.
    ///
    /// # Errors
    /// A map does not exist or has another type.
    pub fn open(
        datapath: &Datapath,
        count: usize,
        peers: &Arc<KnownPeers>,
    ) -> Result<Vec<Self>, OpenError> {
        let changes = datapath.reopen_map("CHANGES")?;
        let open = |_| {
            Ok(Self {
                changes: ChangeReader::open(&changes)?,
                table: FlowMaps::open(datapath)?,
                interfaces: datapath.interfaces.clone(),
                peers: Arc::clone(peers),
                next: (0, false),
            })
        };
        (0..count).map(open).collect()
    }

    /// Returns the ID of the connection tables. It changes if they are recreated.
    pub fn table_id(&self) -> u32 {
        self.table.v4.table_id() ^ self.table.v6.table_id().rotate_left(1)
    }

    /// Starts a full sync: [`Self::read_next`] begins with the first connection.
    pub fn restart(&mut self) {
        self.next = (0, false);
    }

    /// Adds the next connections of a full sync to `reports`, except the `excluded` ones. Returns
    /// false at the end.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn read_next(&mut self, excluded: Excluded<'_>, reports: &mut Reports) -> io::Result<bool> {
        let mut report = Reporter::new(self, excluded);
        let (start, is_v6) = self.next;
        let has_more = match is_v6 {
            false => report.read(&self.table.v4, start, &mut reports.v4, &mut reports.targets)?,
            true => report.read(&self.table.v6, start, &mut reports.v6, &mut reports.targets)?,
        };
        self.next = match has_more {
            true => (start + SLICE as u32, is_v6),
            false => (0, true),
        };
        Ok(has_more || !is_v6)
    }

    /// Adds changed connections to `reports`. A change is not reported by the first call after the
    /// change, but by the second: see `ChangeReader::read`. Returns false if the ring buffer has
    /// overflowed; the caller must then start a full sync.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn read_changes(
        &mut self,
        excluded: Excluded<'_>,
        reports: &mut Reports,
    ) -> io::Result<bool> {
        let changes = self.changes.read();
        let has_all_changes = changes.is_some();
        let mut report = Reporter::new(self, excluded);
        let [v4, v6] = changes.unwrap_or_default();
        report.read_buckets(&self.table.v4, &v4, &mut reports.v4, &mut reports.targets)?;
        report.read_buckets(&self.table.v6, &v6, &mut reports.v6, &mut reports.targets)?;
        Ok(has_all_changes)
    }
}

/// Selects the connections that the other balancer needs.
struct Reporter<'a> {
    generations: Generations<'a>,
    interfaces: Vec<Interface>,
    excluded: Excluded<'a>,
    peer_macs: Arc<BTreeSet<Mac>>,
    now: Tick,
}

impl<'a> Reporter<'a> {
    fn new(reader: &'a ConnectionReader, excluded: Excluded<'a>) -> Self {
        let mut interfaces = reader.interfaces.clone();
        interfaces.iter_mut().for_each(Interface::follow);
        Self {
            generations: Generations::of(&reader.table.generations),
            interfaces,
            peer_macs: reader.peers.macs(),
            excluded,
            now: clock::now(),
        }
    }

    /// Adds the open connections in a slice of the table. Returns false at the end of the table.
    fn read<A: Family>(
        &mut self,
        flows: &FamilyFlows<A>,
        start: u32,
        reports: &mut Vec<ReportedConnection<A>>,
        used_targets: &mut BTreeMap<TargetId, u32>,
    ) -> io::Result<bool> {
        let mut entries = Vec::new();
        let has_more = flows.read(start, SLICE as u32, &mut entries);
        entries.retain(|(_, flow)| !flow.progress().is_closed());
        self.add(flows, &entries, reports, used_targets)?;
        Ok(has_more)
    }

    /// Adds the connections in these buckets.
    fn read_buckets<A: Family>(
        &mut self,
        flows: &FamilyFlows<A>,
        buckets: &BTreeSet<u32>,
        reports: &mut Vec<ReportedConnection<A>>,
        used_targets: &mut BTreeMap<TargetId, u32>,
    ) -> io::Result<()> {
        let mut entries = Vec::new();
        for &bucket in buckets {
            flows.read(bucket, 1, &mut entries);
        }
        self.add(flows, &entries, reports, used_targets)
    }

    fn add<A: Family>(
        &mut self,
        flows: &FamilyFlows<A>,
        entries: &[(FlowKey<A>, Flow<A>)],
        reports: &mut Vec<ReportedConnection<A>>,
        used_targets: &mut BTreeMap<TargetId, u32>,
    ) -> io::Result<()> {
        let mut targets = flows.targets();
        for (key, flow) in entries {
            // The client's confirmation shows that no other balancer forwards the connection.
            let is_closed_quietly = flow.generation == Generation::CLOSED_QUIETLY
                && flow.progress().contains(Progress::CLIENT_GONE);
            let mut flow = *flow;
            if is_closed_quietly {
                flow = flow.with_progress(flow.progress().with(Progress::RESET));
                flow.generation = *self.generations.get(flow.target())?;
            }
            let flow = &flow;
            // The other balancer could not repeat a lost header. The kernel program records a change
            // when the server has acknowledged the header.
            if flow.direction() == Direction::Reply
                || PendingHeader::of_flow(flow).is_some()
                || self.excluded.contains(flow)
                || self.generations.is_stale(flow)?
            {
                continue;
            }
            let target = targets.get(flow.target())?;
            let (source, source_port) = flow.source_seen_by_server(key, target);
            let hop = match target.mode().sees_replies() {
                true => flows
                    .flow(&flow.pair_key(key, target))?
                    .map(|reply| reply.hop),
                false => None,
            };
            // With direct delivery, the next hop is another balancer, perhaps the recipient.
            let hop = hop.filter(|hop| !self.peer_macs.contains(&hop.destination));
            let hop = hop.unwrap_or_default();
            let mut interfaces = self.interfaces.iter();
            let nic = interfaces.position(|interface| interface.index == hop.ifindex);
            used_targets.insert(flow.target(), flow.generation.0);
            reports.push(ReportedConnection {
                client: key.source,
                source,
                idle: u32::try_from(flow.last_seen.milliseconds_before(self.now))
                    .unwrap_or(u32::MAX),
                progress: reported_progress(flow.progress()).0,
                client_mac: hop.destination.into(),
                nic: nic.unwrap_or_default() as u16,
                client_port: key.source_port,
                source_port,
                target: flow.target().0 as u16,
                is_replica: ReplicaMark::of(flow).is_some().into(),
            });
        }
        Ok(())
    }
}

/// Reads the ring buffer CHANGES.
struct ChangeReader {
    ring: Mapped<u64>,
    /// Sequence number of the next change to read.
    next: u32,
    /// How many changes the kernel program had counted at the last call of `read`.
    count: u32,
}

impl ChangeReader {
    fn open(map: &MapData) -> Result<Self, OpenError> {
        let ring = Mapped::of(map).map_err(OpenError::Flows)?;
        Ok(Self {
            ring,
            next: 0,
            count: 0,
        })
    }

    fn read_word(&self, index: u32) -> u64 {
        let Some(word) = self.ring.get(index) else {
            return 0;
        };
        // SAFETY: the element exists for as long as the ring, and any bits are valid.
        unsafe { word.read_volatile() }
    }

    /// Returns the buckets of IPv4 and of IPv6 that changed between the two previous calls. Returns
    /// `None` if the kernel program has already overwritten some of these changes.
    ///
    /// The kernel program counts a change before it writes it. So this function only reads changes
    /// that were counted at the last call. Newer changes may not be written yet.
    fn read(&mut self) -> Option<[BTreeSet<u32>; 2]> {
        let (start, end) = (self.next, self.count);
        self.count = self.read_word(0) as u32;
        self.next = end;
        let numbers = (0..end.wrapping_sub(start)).map(|offset| start.wrapping_add(offset));
        let mut buckets = [BTreeSet::new(), BTreeSet::new()];
        for number in numbers.take(CHANGES_CAPACITY as usize) {
            let change = self.read_word(change_index(number));
            let family = usize::from(change & CHANGE_OF_IPV6 != 0);
            buckets[family].extend((change as u32).checked_sub(1));
        }
        // The changes come before the count that shows whether they were overwritten.
        order::barrier();
        let newest = self.read_word(0) as u32;
        (newest.wrapping_sub(start) <= CHANGES_CAPACITY).then_some(buckets)
    }
}

/// Counts the other balancer's connections that were not added, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RejectedConnections {
    /// This balancer does not use their source address, so it will not get the replies.
    foreign_source: u64,
    /// An open connection uses the same addresses and ports, or the connection table is full.
    conflict: u64,
}

impl RejectedConnections {
    /// Returns the reasons with the number of connections. The texts are shown to the operator of
    /// the peer, so "the other balancer" in them means this balancer.
    #[must_use]
    pub fn reasons(self) -> Vec<(String, u64)> {
        let reasons = [
            (
                "their source address is not in [snat] of the other balancer",
                self.foreign_source,
            ),
            (
                "their source port is in use on the other balancer, or its connection table is full",
                self.conflict,
            ),
        ];
        let reasons = reasons
            .into_iter()
            .filter(|(_, connections)| *connections > 0);
        reasons
            .map(|(reason, connections)| (reason.to_owned(), connections))
            .collect()
    }
}

impl AddAssign for RejectedConnections {
    fn add_assign(&mut self, other: Self) {
        self.foreign_source += other.foreign_source;
        self.conflict += other.conflict;
    }
}

/// Adds connections of the other balancer.
pub struct ConnectionWriter {
    pub(super) table: FlowMaps,
    interfaces: Vec<Interface>,
    /// Ethernet address of each interface.
    macs: Vec<Mac>,
    /// The IP addresses of this host.
    own_addresses: BTreeSet<IpAddr>,
    /// The source addresses for packets to servers.
    sources: Vec<IpAddr>,
    pub(super) peers: Arc<KnownPeers>,
}

impl ConnectionWriter {
    /// Opens the tables and programs of `datapath`. `sources` are the configured source addresses
    /// for packets to servers.
    ///
    /// # Errors
    /// A map or a program does not exist.
    pub fn open(
        datapath: &Datapath,
        sources: Vec<IpAddr>,
        peers: Arc<KnownPeers>,
    ) -> Result<Self, OpenError> {
        Ok(Self {
            table: FlowMaps::open(datapath)?,
            interfaces: datapath.interfaces.clone(),
            macs: Vec::new(),
            own_addresses: BTreeSet::new(),
            sources,
            peers,
        })
    }

    /// Reads the addresses of this host again.
    ///
    /// # Errors
    /// The system call fails.
    pub fn update_addresses(&mut self) -> io::Result<()> {
        self.interfaces.iter_mut().for_each(Interface::follow);
        let addresses: Vec<_> = getifaddrs()?.collect();
        let mac_of = |interface: &Interface| {
            let mut addresses = addresses.iter();
            let mac = addresses.find_map(|found| {
                let address = found.address.as_ref()?.as_link_addr()?;
                address
                    .addr()
                    .filter(|_| found.interface_name == interface.name)
            });
            Mac::from(mac.unwrap_or_default())
        };
        self.macs = self.interfaces.iter().map(mac_of).collect();
        let ip_of = |found: &InterfaceAddress| {
            let address = found.address.as_ref()?;
            let v4 = address
                .as_sockaddr_in()
                .map(|address| IpAddr::from(address.ip()));
            v4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
        };
        self.own_addresses = addresses.iter().filter_map(ip_of).collect();
        Ok(())
    }

    /// Adds or updates connections that the other balancer has reported. `targets` maps the target
    /// IDs of the other balancer to the targets of this balancer.
    ///
    /// # Errors
    /// A system call fails.
    pub fn write(
        &mut self,
        reports: &Reports,
        targets: &BTreeMap<u16, TargetVersion>,
        mark: ReplicaMark,
    ) -> io::Result<RejectedConnections> {
        if self.interfaces.iter().any(Interface::is_gone) {
            self.update_addresses()?;
        }
        let instance = self.table.current.get();
        let [v4, v6] = [Ipv4::REPLICATOR, Ipv6::REPLICATOR].map(|name| instance.program(name));
        let mut rejected = RejectedConnections::default();
        self.write_family(
            &self.table.v4,
            v4,
            (&reports.v4, targets, mark),
            &mut rejected,
        )?;
        self.write_family(
            &self.table.v6,
            v6,
            (&reports.v6, targets, mark),
            &mut rejected,
        )?;
        Ok(rejected)
    }

    fn write_family<A: Family>(
        &self,
        flows: &FamilyFlows<A>,
        program: Option<&ProgramFd>,
        (reports, targets, mark): (
            &[ReportedConnection<A>],
            &BTreeMap<u16, TargetVersion>,
            ReplicaMark,
        ),
        rejected: &mut RejectedConnections,
    ) -> io::Result<()> {
        let Some(program) = program else {
            return Ok(());
        };
        let mut known_targets = flows.targets();
        let mut connections = Vec::new();
        for report in reports {
            let Some(&version) = targets.get(&report.target) else {
                continue;
            };
            let target = known_targets.get(version.target)?;
            if report.source != report.client && !self.sources.contains(&report.source.into()) {
                rejected.foreign_source += 1;
                continue;
            }
            connections.push(self.connection(report, version, target, mark));
        }
        for list in connections.chunks(REPLICATED_MAX) {
            let input: Vec<u8> = list.iter().flat_map(bytes_of).copied().collect();
            let results = run_program(&program.as_fd(), &input)?;
            rejected.conflict += u64::from(ReplicationResult::Conflict.count(results));
        }
        Ok(())
    }

    fn connection<A: Family>(
        &self,
        report: &ReportedConnection<A>,
        version: TargetVersion,
        target: &Target<A>,
        mark: ReplicaMark,
    ) -> ReplicatedConnection<A> {
        let key = FlowKey {
            source: report.client,
            destination: target.vip,
            source_port: report.client_port,
            destination_port: target.vip_port,
        };
        // A server that sees the client's address is on the host of another balancer. If that is on
        // another link, only the destination is translated, and it translates the replies. The
        // same applies to a client on this host, whose replies would match a direct reply flow.
        let is_direct = target.mode() == Mode::Nat
            && report.source == report.client
            && !self.own_addresses.contains(&report.client.into())
            && self.peers.macs().contains(&target.hop.destination);
        let progress = reported_progress(Progress(report.progress));
        let progress = if is_direct {
            progress.with(Progress::DIRECT)
        } else {
            progress
        };
        let rewritten = match target.mode().sees_replies() && !is_direct {
            true => FlowKey {
                source: report.source,
                destination: target.server,
                source_port: report.source_port,
                destination_port: target.port,
            },
            false => key,
        };
        let idle = Tick::from_nanoseconds(u64::from(report.idle) * 1_000_000);
        let last_seen = mark.reported.minus(idle.0);
        let mark = match report.is_replica != 0 && !mark.by_active {
            // Nobody is known to forward this connection. If such reports restarted its idle timer,
            // the balancers would keep it for each other forever.
            true => ReplicaMark {
                origin: ReplicaMark::NO_ORIGIN,
                reported: last_seen,
                by_active: false,
            },
            false => mark,
        };
        let nic = usize::from(report.nic).min(self.interfaces.len().saturating_sub(1));
        let hop = Hop {
            destination: report.client_mac.into(),
            source: self.macs.get(nic).copied().unwrap_or_default(),
            ifindex: self
                .interfaces
                .get(nic)
                .map_or(0, |interface| interface.index),
        };
        let flow = |key: &_, rewritten: &_, direction, hop| {
            Flow::new(key, rewritten, direction, version, hop, last_seen)
        };
        let (reply, reply_rewritten) = (rewritten.reversed(), key.reversed());
        ReplicatedConnection {
            forward: flow(&key, &rewritten, Direction::Forward, mark.to_hop())
                .with_progress(progress),
            reply: flow(&reply, &reply_rewritten, Direction::Reply, hop),
            key,
        }
    }

    /// Removes the connections that the other balancer, which is the active one, has not reported
    /// since `start`, because they have ended. Only looks at the targets that `is_covered` selects.
    /// Returns the number of removed connections.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn remove_unreported(
        &self,
        start: Tick,
        is_covered: &dyn Fn(TargetId) -> bool,
    ) -> io::Result<u64> {
        let mut generations = Generations::of(&self.table.generations);
        Ok(
            remove_unreported(&self.table.v4, &mut generations, start, is_covered)?
                + remove_unreported(&self.table.v6, &mut generations, start, is_covered)?,
        )
    }
}

fn remove_unreported<A: Family>(
    flows: &FamilyFlows<A>,
    generations: &mut Generations<'_>,
    start: Tick,
    is_covered: &dyn Fn(TargetId) -> bool,
) -> io::Result<u64> {
    /// A connection that was never reported is only removed if it has been idle for this long. If
    /// it was active more recently, the other balancer may not know about it yet.
    const AGE_MIN: Duration = Duration::from_secs(5);
    let recent_after = time_before(start, AGE_MIN);
    let mut ended = Vec::new();
    let mut targets = flows.targets();
    let mut walk = flows.walk();
    while let Some(entries) = walk.next_slice()? {
        for (key, flow) in entries {
            let is_reported = match ReplicaMark::of(flow) {
                Some(mark) => !start.is_after(mark.reported),
                // This balancer sees the end of such a connection itself.
                None if flow.is_hosted(key, targets.get(flow.target())?) => true,
                None => flow.last_seen.is_after(recent_after),
            };
            // Connections of a target that was reset are removed by `resets`, and closed ones after
            // their timeout.
            if flow.direction() == Direction::Forward
                && !is_reported
                && is_covered(flow.target())
                && !flow.progress().is_closed()
                && !generations.is_stale(flow)?
            {
                let is_recent = flow.last_seen.is_after(recent_after);
                // If a packet passes in the meantime, the connection is not removed, and this
                // balancer forwards it.
                ended.push(Candidate {
                    key: *key,
                    idle_since: if is_recent {
                        flow.last_seen
                    } else {
                        recent_after
                    },
                });
            }
        }
    }
    flows.remove_idle(&ended, &mut CpuMeter::start())
}
