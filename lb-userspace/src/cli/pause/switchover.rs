//! Finds out whether the command of `lb pause` has begun a change of the leader. Commands such as
//! `SENTINEL FAILOVER` return first, and the old leader would lose the writes that it accepts then.

use lb_api::{PoolStatus, Role, Status};
use lb_config::{Route, ServerName, ServiceName};

/// The leader of a write service at one time.
pub(super) struct Leadership {
    leader: ServerName,
    /// How often the leader's state has changed. A restart changes it twice.
    changes: u64,
    /// The other servers that claim to lead.
    rivals: Vec<ServerName>,
}

/// What has happened to a leader.
pub(super) enum Progress {
    /// Nothing so far.
    Unchanged,
    /// It still leads, but this server has been promoted.
    Promoted(ServerName),
    /// It leads again after a restart.
    Restarted,
    /// Another server leads.
    Replaced,
}

impl Leadership {
    /// Returns `None` if the service is not only for the leader, or has no leader.
    pub(super) fn of(status: &Status, listeners: &[ServiceName]) -> Option<Self> {
        let mut services = status.services.iter();
        let service = services.find(|service| listeners.contains(&service.name))?;
        let pool = status.pool(&service.pool);
        let PoolStatus {
            leader, servers, ..
        } = pool.filter(|_| service.route == Route::Leader)?;
        let leader = leader.as_ref()?;
        let leader = servers.iter().find(|server| server.name == *leader)?;
        let rivals = servers
            .iter()
            .filter(|server| server.role == Role::Leader && server.name != leader.name);
        Some(Self {
            leader: leader.name.clone(),
            changes: leader.changes,
            rivals: rivals.map(|server| server.name.clone()).collect(),
        })
    }

    /// Compares this leadership with an earlier one.
    pub(super) fn progress_since(self, before: &Self) -> Progress {
        let mut rivals = self.rivals.into_iter();
        match rivals.find(|rival| !before.rivals.contains(rival)) {
            _ if self.leader != before.leader => Progress::Replaced,
            Some(rival) => Progress::Promoted(rival),
            None if self.changes > before.changes => Progress::Restarted,
            None => Progress::Unchanged,
        }
    }
}
