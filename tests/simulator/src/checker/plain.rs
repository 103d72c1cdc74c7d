//! The plain balancer: it checks the file's servers every 3 s, with `fall 3` and `rise 2`, and
//! remembers nothing else. It runs on the host of each real balancer, and never ends a session.
//! It has a writer only if exactly one server claims to lead.

use std::collections::BTreeMap;

use super::{Service, View};
use crate::servers::{Host, Role, Servers, System};

const INTERVAL_MS: u128 = 3000;
const FALL: u32 = 3;
const RISE: u32 = 2;

/// For each backend and server: whether it is UP, and how many checks in a row have disagreed.
#[derive(Clone, Default)]
pub struct PlainBalancer {
    servers: BTreeMap<(Service, Host), (bool, u32)>,
    pub targets: [Vec<Host>; 2],
}

impl PlainBalancer {
    pub fn advance(&mut self, servers: &Servers, view: &View) {
        if !servers.now.as_millis().is_multiple_of(INTERVAL_MS) {
            return;
        }
        self.servers.retain(|(_, host), _| view.file.contains(host));
        let [mut writers, readers] = Service::BOTH.map(|service| {
            let mut up = view.file.clone();
            up.retain(|&host| {
                let passes = passes(servers, view, service, host);
                let (is_up, count) = self.servers.entry((service, host)).or_insert((passes, 0));
                *count = if passes == *is_up { 0 } else { *count + 1 };
                if *count >= if passes { RISE } else { FALL } {
                    (*is_up, *count) = (passes, 0);
                }
                *is_up
            });
            up
        });
        let readers = if readers.is_empty() {
            writers.clone()
        } else {
            readers
        };
        // The other Galera nodes are backup servers.
        if servers.system == System::Galera {
            writers.truncate(1);
        } else if writers.len() > 1 {
            writers.clear();
        }
        self.targets = [writers, readers];
    }

    /// Returns true if the server is UP in the backend for this service.
    pub fn is_up(&self, backend: Service, host: Host) -> bool {
        matches!(self.servers.get(&(backend, host)), Some((true, _)))
    }

    /// Returns true if each new connection gets a right and working server.
    pub(super) fn serves(&self, servers: &Servers, view: &View, service: Service) -> bool {
        let works = |&host: &Host| {
            let mut backends = Service::BOTH.into_iter();
            backends.any(|backend| passes(servers, view, backend, host))
        };
        let targets = &self.targets[service as usize];
        // It may not have noticed a second claim yet.
        let has_rival = service == Service::Write
            && servers.system != System::Galera
            && sole_claimant(servers, view).is_none();
        view.are_right(servers, service, targets) && targets.iter().all(works) && !has_rival
    }
}

/// Returns the named server that claims to lead, if no other one does.
pub(super) fn sole_claimant(servers: &Servers, view: &View) -> Option<Host> {
    let mut claimants = view
        .file
        .iter()
        .filter(|&&host| passes(servers, view, Service::Write, host));
    claimants
        .next()
        .copied()
        .filter(|_| claimants.next().is_none())
}

fn passes(servers: &Servers, view: &View, service: Service, host: Host) -> bool {
    let word = servers.word(host);
    let is_linked = word.upstream.is_some() || servers.system != System::Redis;
    let has_role = match service {
        Service::Write => word.is_writable,
        Service::Read if servers.has_follower_reads => !word.is_writable,
        Service::Read if word.lacks_replica_path => false,
        Service::Read => {
            word.role == Role::Replica && is_linked && !word.is_lagging && !word.is_paused
        }
    };
    has_role && view.hears(servers, host)
}
