//! Finds the servers that have a new name at the same address. Overrides and commands follow them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::change::Change;
use super::overrides::{Overrides, ServerKey};
use crate::Config;
use crate::base::name::{PoolName, ServerName};

/// A server's pool, name and address.
type NamedServer<'a> = (&'a PoolName, &'a ServerName, SocketAddr);

/// The new name of each renamed server.
#[derive(Debug)]
pub struct Renames(BTreeMap<ServerKey, ServerName>);

impl Renames {
    /// Compares two configurations without overrides. `overrides` still have the old names.
    pub fn between(old: &Config, new: &Config, overrides: &Overrides) -> Self {
        Self::of(servers(old), new, overrides)
    }

    /// The same, if only the `old` servers are known.
    pub fn of<'a>(
        old: impl Iterator<Item = NamedServer<'a>>,
        new: &Config,
        overrides: &Overrides,
    ) -> Self {
        let kept: BTreeSet<_> = servers(new).map(|(pool, name, _)| (pool, name)).collect();
        let names: BTreeMap<_, _> = servers(new)
            .map(|(pool, name, address)| ((pool, address), name))
            .collect();
        let gone = old.filter(|&(pool, name, _)| !kept.contains(&(pool, name)));
        let renames = gone.filter_map(|(pool, name, address)| {
            let new_name = *names.get(&(pool, address))?;
            // An operator who has added the server under its new name has renamed it already.
            let is_free = !overrides.contains(&(pool.clone(), new_name.clone()));
            is_free.then(|| ((pool.clone(), name.clone()), new_name.clone()))
        });
        Self(renames.collect())
    }

    /// Gives `server` its new name. Returns false if it has none.
    pub(super) fn apply(&self, pool: &PoolName, server: &mut ServerName) -> bool {
        let new_name = self.0.get(&(pool.clone(), server.clone()));
        new_name.inspect(|name| server.clone_from(name)).is_some()
    }

    /// The same for the server of a command.
    pub(super) fn apply_to_change(&self, change: &mut Change) -> bool {
        match change {
            Change::Weight { pool, server, .. }
            | Change::State { pool, server, .. }
            | Change::Remove { pool, server }
            | Change::Clear {
                pool: Some(pool),
                server: Some(server),
            } => self.apply(pool, server),
            Change::Add { .. } | Change::Clear { .. } => false,
        }
    }
}

fn servers(config: &Config) -> impl Iterator<Item = NamedServer<'_>> {
    config.pools.iter().flat_map(|(name, pool)| {
        pool.servers
            .iter()
            .map(move |server| (name, &server.name, server.address))
    })
}
