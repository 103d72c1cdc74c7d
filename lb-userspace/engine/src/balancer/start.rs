//! Combines the configuration file with the state of the previous agent.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use lb_api::PeerStatus;
use lb_config::{Clock, Config, Renames, ResolvedHosts};
use serde_json::from_slice;

use super::output::report_dropped;
use super::records::SavedRecords;
use super::{Balancer, BalancerAction, Report, StateFile};
use crate::coordination::{Coordination, RequestId, Saved};
use crate::host_rules::HostRules;
use crate::layers::{HostNetwork, Layers, PodReports};
use crate::record::Records;
use crate::record::release_0_3::parse_records;
use crate::{Agent, KernelTables};

/// A balancer before its data paths exist. Its methods are in the order of their use, and each
/// returns what the caller needs for the next one.
#[derive(Debug)]
pub struct Startup {
    layers: Layers,
    commands: Saved,
    records: Records,
    rules: Arc<HostRules>,
    actions: VecDeque<BalancerAction>,
}

impl Startup {
    /// Begins a start with this configuration file.
    pub fn new(file: Config) -> Self {
        Self {
            layers: Layers::new(file),
            commands: Saved::default(),
            records: Records::new(),
            rules: Arc::default(),
            actions: VecDeque::new(),
        }
    }

    /// Reads a file of the previous agent.
    ///
    /// # Errors
    /// The content is not valid. The start can continue without it.
    pub fn load(&mut self, file: StateFile, content: &[u8]) -> serde_json::Result<()> {
        match file {
            StateFile::Hosts => self.layers.hosts = from_slice(content)?,
            StateFile::Members => self.layers.members = from_slice(content)?,
            StateFile::Pods => self.layers.pods = from_slice(content)?,
            StateFile::Overrides => self.layers.overrides = from_slice(content)?,
            StateFile::Pauses => self.layers.pauses = from_slice(content)?,
            StateFile::Clusters => self.records = parse_records(content)?,
            StateFile::Peers => self.commands = from_slice(content)?,
            StateFile::Events
            | StateFile::VipInterfaces
            | StateFile::LastValid
            | StateFile::ProxyOnly => {}
        }
        Ok(())
    }

    /// Returns the configuration with the host names to look up, and the saved addresses. The start
    /// does not wait for DNS if a host name has a saved address.
    pub fn host_names(&self) -> (Config, &ResolvedHosts) {
        (self.layers.with_host_names(), &self.layers.hosts)
    }

    /// Stores the first answers of DNS and Kubernetes. Returns the configuration with all servers,
    /// by which the NICs are selected.
    pub fn set_servers(&mut self, resolved: &Config, pods: &PodReports) -> Config {
        let saved = self.layers.clone();
        self.layers.update_hosts(resolved);
        self.layers.follow_file();
        self.follow_renames();
        self.layers.pods = saved.pods_after(pods);
        self.actions.extend(self.layers.save_changes(&saved));
        self.actions
            .extend(report_dropped(self.layers.remove_invalid_overrides()));
        self.layers.without_overrides()
    }

    /// The file may have changed since the previous agent, whose records have the old names.
    fn follow_renames(&mut self) {
        let old = self.records.iter().flat_map(|(pool, record)| {
            record
                .servers
                .iter()
                .map(move |(name, word)| (pool, name, word.claim.address))
        });
        let renames = Renames::of(
            old,
            &self.layers.without_overrides(),
            &self.layers.overrides,
        );
        self.layers.overrides.follow_renames(&renames);
        self.commands.commands.follow_renames(&renames);
    }

    /// Stores the host's network, and returns the configuration for the data paths.
    ///
    /// # Errors
    /// A service on all addresses would get the connections for a server on this host.
    pub fn set_network(&mut self, network: HostNetwork, clock: Clock) -> Result<Config, String> {
        self.layers.overrides.anchor(clock);
        self.layers.pauses.anchor(clock);
        self.layers.network = network;
        let config = self.layers.effective(clock);
        config.check_wildcard_loops()?;
        if config.omits_addresses {
            self.actions.push_back(Report::OmittedAddresses.into());
        }
        Ok(config)
    }

    /// Stores the host's rules, so that the first plan does not bypass an IPsec policy.
    pub fn set_rules(&mut self, rules: Arc<HostRules>) {
        self.rules = rules;
    }

    /// Returns the balancer, which adopts the `installed` tables. `is_adopted` is true if the
    /// connection table is that of the previous agent. `links` are the other balancers.
    pub fn finish(
        self,
        installed: KernelTables,
        is_adopted: bool,
        links: Vec<PeerStatus>,
        clock: Clock,
    ) -> Balancer {
        let Self {
            layers,
            commands,
            records,
            rules,
            mut actions,
        } = self;
        let coordination = Coordination::start(&layers.file, commands, links, is_adopted, clock);
        if coordination.is_none() {
            // The commands of this agent are not recorded, so an old log would undo them later.
            actions.push_back(BalancerAction::Save(StateFile::Peers, None));
        }
        let (mut agent, first_actions) = Agent::with_records(
            layers.effective(clock),
            installed,
            records,
            rules,
            clock.now,
        );
        agent.set_own_addresses(&layers.network.addresses);
        agent.set_awaits_connections(coordination.is_some());
        let mut balancer = Balancer {
            agent,
            network: layers.network.clone(),
            layers,
            pod_problems: BTreeMap::new(),
            coordination,
            saved_records: SavedRecords::default(),
            departure: None,
            moved_vips: Default::default(),
            last_request: RequestId::default(),
            unconfirmed: BTreeMap::new(),
            actions,
            transaction: None,
            steps: VecDeque::new(),
        };
        balancer.add_actions(first_actions);
        balancer
            .actions
            .push_back(BalancerAction::FinishConfiguration);
        balancer
    }
}
