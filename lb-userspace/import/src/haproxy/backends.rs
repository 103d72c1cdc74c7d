//! Finds the section whose servers get the clients of a port, by the rules `use_backend`.

use std::collections::{BTreeSet, HashSet};

use lb_config::Route;

use super::access::{self, AclTest};
use super::conditions::{Subject, find_subject};
use super::forwarded_for::HeaderRule;
use super::methods::Split;
use super::proxy::Proxy;
use super::services::Builder;
use super::{http_mode, pools};
use crate::line::Line;
use crate::model::{Notes, Pool};

const IGNORED_RULE: &str = "the rule is ignored, so its clients go to the servers of a later rule or \
    of `default_backend`. `lb` selects the pool only by port, or by whether one section has a server";
const NO_SERVER_COUNT: &str = "`lb` does not count servers: the preferred section gets all clients \
    as long as one of its servers is available";
const ALL_TO_LEADER: &str = "`lb` cannot split a port between the leader and the other nodes, so the \
    leader gets all its connections. For reads, add a service at a second port with the same pool \
    and `route = \"replicas-first\"`";

/// The sections with the servers of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Backend {
    /// The index of the preferred section in `Builder::proxies`.
    pub(super) index: usize,
    /// The section that is used if the preferred section has no available server.
    pub(super) fallback: Option<usize>,
    /// The section with the same servers that gets the reads, if rules select by the method.
    pub(super) reads: Option<usize>,
}

impl Backend {
    const fn new(index: usize) -> Self {
        Self {
            index,
            fallback: None,
            reads: None,
        }
    }

    /// Returns the indexes of all its sections.
    pub(super) fn indexes(self) -> impl Iterator<Item = usize> {
        [self.index]
            .into_iter()
            .chain(self.fallback)
            .chain(self.reads)
    }
}

/// The result of the `use_backend` rules for a port.
#[derive(Clone, Copy)]
pub(super) struct Selection {
    pub(super) sections: Backend,
    /// With fewer available servers in the preferred section, HAProxy uses the fallback.
    pub(super) servers_min: u32,
    pub(super) has_ignored_rule: bool,
}

impl Builder<'_> {
    /// Returns the section with the servers for clients of this port.
    pub(super) fn find_backend(
        &mut self,
        (frontend, bind): (&Proxy, &Line),
        port: u16,
        has_single_port: bool,
    ) -> Option<Selection> {
        // The section that an `nbsrv` rule prefers while it has an available server.
        let mut preferred: Option<(&Line, String, u32)> = None;
        let default_name = frontend.default_backend.as_ref().unwrap_or(&frontend.name);
        let mut selected: Option<(usize, &str)> = None;
        // The rules that select a section by something that `lb` cannot see.
        let mut splits = Vec::new();
        let subject = |line: &Line| find_subject(&frontend.acls, line.words_from(2));
        for line in &frontend.use_backend_lines {
            let target = (line.number, line.word(1));
            match access::parse_condition(frontend, line.words_from(2)) {
                Some(AclTest::Ports(ports)) if !ports.contains(&port) => {}
                // After a rule for the fallback, later rules still apply while the default has servers.
                Some(AclTest::Always | AclTest::Ports(_)) if selected.is_none() => {
                    selected = Some(target);
                    break;
                }
                Some(AclTest::HasServers(name, count, false))
                    if name == line.word(1) && preferred.is_none() =>
                {
                    preferred = Some((line, name, count));
                }
                Some(AclTest::HasServers(name, count, true))
                    if name == *default_name && preferred.is_none() =>
                {
                    preferred = Some((line, name, count));
                    selected = Some(target);
                }
                _ if self.statistics_backends.contains(line.word(1))
                    && subject(line) != Subject::Unknown =>
                {
                    line.warn_minor(IGNORED_RULE, &mut self.source.notes)
                }
                _ => splits.push(line),
            }
        }
        if let Some((line, _, 2..)) = preferred {
            line.warn(NO_SERVER_COUNT, &mut self.source.notes);
        }
        let servers_min = preferred.as_ref().map_or(1, |(.., count)| *count);
        let has_ignored_rule = !splits.is_empty();
        let select = |sections| Selection {
            sections,
            servers_min,
            has_ignored_rule,
        };
        // The own servers of a `listen` section are its default.
        let has_own_fallback = preferred.is_some() && !frontend.servers.is_empty();
        let default = (frontend.default_backend.is_some() || has_own_fallback)
            .then_some(default_name.as_str());
        let selected = selected.or(default.map(|name| (frontend.line, name)));
        let own_name = (!frontend.servers.is_empty()).then_some(frontend.name.as_str());
        let last_section = selected.map(|(_, name)| name).or(own_name);
        if frontend.http_mode.is_some()
            && preferred.is_none()
            && let Some(split) = Split::find(frontend, &splits, last_section)
            && let Some(sections) = self.share_pool(&split, bind, port)
        {
            if !split.refused.is_empty() {
                let reason = format!(
                    "HAProxy refuses {}, for which no rule selects a backend. In `lb`, each method \
                     reaches a server",
                    split.refused.join(", ")
                );
                splits[0].warn_about_access(reason, &mut self.source.notes);
            } else if let Some(difference) = split.describe_difference() {
                splits[0].warn_minor(difference, &mut self.source.notes);
            }
            return Some(Selection {
                sections,
                servers_min,
                has_ignored_rule: false,
            });
        }
        let names = splits
            .iter()
            .map(|line| line.word(1))
            .chain(selected.map(|(_, name)| name));
        if !splits.is_empty()
            && preferred.is_none()
            && has_single_port
            && let Some(leader) = self.leader_among(&names.collect(), port)
        {
            for line in splits {
                // The section that loses its clients is that of the rule, or else the default.
                let mut sections = [Some(line.word(1)), last_section].into_iter();
                let is_harmless = subject(line) != Subject::Unknown
                    && sections.all(|name| {
                        name.is_some_and(|name| self.protects_no_more(frontend, name, leader))
                    });
                match is_harmless {
                    true => line.warn_minor(ALL_TO_LEADER, &mut self.source.notes),
                    false => line.warn_about_access(ALL_TO_LEADER, &mut self.source.notes),
                }
            }
            return Some(select(Backend::new(leader)));
        }
        let used = preferred
            .as_ref()
            .map(|(_, name, _)| &**name)
            .or(last_section);
        let used = used.and_then(|name| self.backends.get(name).copied());
        for line in splits {
            // Without a section, the listener is not imported.
            let is_harmless = used.is_none_or(|used| match subject(line) {
                Subject::Servers => self.protects_no_more(frontend, line.word(1), used),
                Subject::Request => {
                    self.protects_no_more(frontend, line.word(1), used)
                        && self.has_same_servers(line.word(1), used)
                }
                Subject::Unknown => false,
            });
            match is_harmless {
                true => line.warn(IGNORED_RULE, &mut self.source.notes),
                false => line.warn_about_access(IGNORED_RULE, &mut self.source.notes),
            }
            if let Some(&index) = self.backends.get(line.word(1)) {
                // The charge for the next port reports an excess.
                _ = self
                    .source
                    .budget
                    .charge(self.proxies[index].size_per_port, line.number);
            }
        }
        let Some((line, name)) = selected else {
            let found = self
                .proxies
                .binary_search_by_key(&frontend.line, |proxy| proxy.line);
            let found = found.ok().filter(|_| !frontend.servers.is_empty());
            if found.is_none() {
                let reason = "not imported, because none of its servers can be used";
                self.source
                    .notes
                    .warn(frontend.line, format!("section {}", frontend.name), reason);
            }
            return found.map(Backend::new).map(select);
        };
        let selected_index = self.find_section(line, name);
        match preferred.and_then(|(line, name, _)| self.find_section(line.number, &name)) {
            None => selected_index.map(Backend::new).map(select),
            Some(index) => Some(select(Backend {
                index,
                fallback: selected_index,
                reads: None,
            })),
        }
    }

    /// Returns true if the clients of the section `name` lose no access rule, header or TLS at the
    /// section `used`. Its other lines are reported by themselves.
    fn protects_no_more(&self, frontend: &Proxy, name: &str, used: usize) -> bool {
        let Some(&index) = self.backends.get(name) else {
            return false;
        };
        let headers = |section: &Proxy| {
            let server = section.servers.first();
            let send_proxy = server.map(|server| server.options.send_proxy);
            (HeaderRule::find(frontend, section), send_proxy)
        };
        let section = &self.proxies[index];
        // A service has one `server_tls`, so each server must have the same.
        let servers = section.servers.iter().chain(&self.proxies[used].servers);
        let mut settings = servers.map(|server| server.options.request_tls());
        let first = settings.next().flatten();
        index == used
            || section.connection_rules.is_empty()
                && section.forwarded_proto_rules.is_empty()
                && settings.all(|other| other == first)
                && section
                    .forwardfor_option
                    .iter()
                    .all(|it| HeaderRule::parse(it).is_some())
                && headers(section) == headers(&self.proxies[used])
    }

    /// Returns true if the section `name` can use its servers, and the section `used` has the same.
    fn has_same_servers(&self, name: &str, used: usize) -> bool {
        let addresses = |index: usize| {
            let servers = self.proxies[index].servers.iter();
            HashSet::<_>::from_iter(servers.map(|server| (&server.host, server.port)))
        };
        let index = self.backends.get(name);
        // HAProxy refuses the requests of a section without a usable server.
        let is_usable = |section: &Proxy| {
            !section.disabled && section.servers.iter().any(|it| !it.options.is_parked())
        };
        index.is_some_and(|&index| {
            is_usable(&self.proxies[index]) && addresses(index) == addresses(used)
        })
    }

    /// Returns the index of the enabled section with this name, and its pool. Reports nothing.
    fn preview_pool(&self, name: &str, port: u16) -> Option<(usize, Pool)> {
        let index = *self.backends.get(name)?;
        let section = Some(&self.proxies[index]).filter(|section| !section.disabled)?;
        let pool = pools::build_pool(section, String::new(), port, &mut Notes::default());
        Some((index, pool))
    }

    /// Returns the sections of `split`, if one service in the mode `http` can replace both.
    fn share_pool(&mut self, split: &Split<'_>, bind: &Line, port: u16) -> Option<Backend> {
        let (index, write_pool) = self.preview_pool(split.writes, port)?;
        let (reads, read_pool) = self.preview_pool(split.reads, port)?;
        let sections = [index, reads].map(|index| &self.proxies[index]);
        // This work is repeated for each port. The charge for the next port reports an excess.
        let size = sections[0].size_per_port + sections[1].size_per_port;
        _ = self.source.budget.charge(size, bind.number);
        let is_possible = http_mode::can_share_pool(&write_pool, &read_pool)
            && http_mode::has_common_version(bind, &sections);
        is_possible.then_some(Backend {
            reads: Some(reads),
            ..Backend::new(index)
        })
    }

    /// Returns the section for the leader, if the other one of two sections has nodes of its cluster.
    fn leader_among(&self, names: &BTreeSet<&str>, port: u16) -> Option<usize> {
        let names: [&str; 2] = Vec::from_iter(names.iter().copied()).try_into().ok()?;
        let [first, second] = names.map(|name| {
            let (index, pool) = self.preview_pool(name, port)?;
            let leads = pool.route() == Route::Leader;
            let servers: HashSet<_> = pool
                .servers
                .into_iter()
                .map(|server| server.address)
                .collect();
            Some((leads, index, servers))
        });
        match (first?, second?) {
            ((true, index, cluster), (false, _, nodes))
            | ((false, _, nodes), (true, index, cluster)) => {
                (!nodes.is_disjoint(&cluster)).then_some(index)
            }
            _ => None,
        }
    }

    /// Returns the section with servers that has this name. Reports a missing or disabled section.
    fn find_section(&mut self, line: usize, name: &str) -> Option<usize> {
        let reason = match self.backends.get(name).copied() {
            Some(index) if !self.proxies[index].disabled => return Some(index),
            Some(_) => "the section is disabled and not imported",
            None => "there is no section with this name",
        };
        self.source.notes.warn(line, name, reason);
        None
    }
}
