//! Changes what the pools know about their clusters, for operators and other balancers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_config::{Clock, PoolName, ServerName};

use crate::action::Action;
use crate::agent::Agent;
use crate::record::{Record, Testimony};
use crate::verdict::Leader;

impl Agent {
    /// Makes a server the leader of its pool with the claim that it makes now.
    /// See `lb accept`. Returns the accepted term and the resulting actions.
    ///
    /// # Errors
    /// The reason why the server cannot be the leader.
    pub fn accept(
        &mut self,
        now: Instant,
        pool: &PoolName,
        server: &ServerName,
    ) -> Result<(Option<u64>, Vec<Action>), String> {
        let known_pool = self.pools.get_mut(pool).map(Arc::make_mut);
        let known_pool = known_pool.ok_or_else(|| format!("there is no pool {pool}"))?;
        let (term, actions) = known_pool.accept(now, server)?;
        self.planner.review([pool]);
        self.touched_records.insert(pool.clone());
        Ok((term, self.plan_changes(now, actions)))
    }

    /// Returns the highest term that was seen in a pool.
    pub fn highest_term(&self, pool: &PoolName) -> Option<u64> {
        self.pools.get(pool)?.highest_term()
    }

    /// Applies an `lb accept` that was given `age` ago on another balancer, which had seen terms up
    /// to `old_term`. `leaders` are the current leaders of the balancers that have applied it: the
    /// server in the command may have lost its role since.
    ///
    /// # Errors
    /// The reason why no leader can be accepted now. The caller should try again later.
    pub fn follow_accept(
        &mut self,
        now: Instant,
        pool: &PoolName,
        command @ (_, old_term, age): (&ServerName, Option<u64>, Duration),
        leaders: &[Leader],
    ) -> Result<Vec<Action>, String> {
        // A newer agent only needs the command if it has stored the terms of the old cluster.
        if age > now.saturating_duration_since(self.started) && self.highest_term(pool) != old_term
        {
            return Ok(Vec::new());
        }
        let known_pool = self.pools.get(pool);
        let known_pool = known_pool.ok_or_else(|| format!("there is no pool {pool}"))?;
        let server = known_pool.leader_to_follow(now, command, leaders)?;
        match server {
            Some(server) => Ok(self.accept(now, pool, &server)?.1),
            None => Ok(Vec::new()),
        }
    }

    /// Forgets the record of a pool.
    pub(crate) fn forget(&mut self, now: Instant, name: &PoolName) -> Vec<Action> {
        let actions = self.update_pool(name, |pool| {
            let mut actions = Vec::new();
            pool.forget();
            pool.update_leader(now, None, &mut actions);
            actions
        });
        self.plan_changes(now, actions)
    }

    /// Returns the record of a pool, in which each word has its time.
    pub(crate) fn dated_record(&mut self, name: &PoolName, clock: Clock) -> Option<&Record> {
        self.clock = Some(clock);
        let pool = self.pools.get_mut(name).filter(|pool| pool.is_cluster())?;
        let pool = Arc::make_mut(pool);
        pool.date_unchecked(clock);
        let record = &mut pool.record;
        if record.leader.is_some() {
            record.since_unix_ms.get_or_insert(clock.unix_ms);
        }
        for word in record.servers.values_mut() {
            word.since_unix_ms.get_or_insert(clock.unix_ms);
        }
        Some(record)
    }

    /// Returns the system time, for the ages of stored words.
    pub(super) fn unix_ms(&self, now: Instant) -> u64 {
        self.clock.map_or(0, |clock| {
            clock.unix_ms + now.saturating_duration_since(clock.now).as_millis() as u64
        })
    }

    pub(crate) fn testimonies(&self, now: Instant) -> BTreeMap<PoolName, Testimony> {
        let clusters = self.pools.values().filter(|pool| pool.is_cluster());
        clusters
            .map(|pool| (pool.name.clone(), pool.testimony(now)))
            .collect()
    }

    /// Merges what another balancer knows about a pool: see `Pool::hear`. The caller must call
    /// [`Self::handle_all`] afterwards.
    pub(crate) fn hear(
        &mut self,
        now: Instant,
        name: &PoolName,
        peer @ (address, _): (IpAddr, bool),
        theirs: &Testimony,
    ) -> Vec<Action> {
        let actions = self.update_pool(name, |pool| pool.hear(now, peer, theirs));
        let pool = self.pools.get(name).filter(|pool| !pool.is_working());
        if let Some(pool) = pool.filter(|pool| pool.shares_names_with(address)) {
            self.member_lists
                .add_members(&self.config, pool, theirs.discovered.clone());
        }
        actions
    }

    /// Discards what only counts while `peer` is connected.
    pub(crate) fn lose_peer(&mut self, now: Instant, peer: IpAddr) -> Vec<Action> {
        let pools = self.pools.values().filter(|pool| pool.has_peer(peer));
        let names: Vec<_> = pools.map(|pool| pool.name.clone()).collect();
        let actions = names
            .iter()
            .flat_map(|name| self.update_pool(name, |pool| pool.lose_peer(now, peer)));
        actions.collect()
    }
}
