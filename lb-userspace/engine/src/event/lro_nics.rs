//! The NICs whose large receive offload (LRO) creates packets that the kernel path cannot forward.

use std::collections::BTreeSet;
use std::fmt;

use lb_api::{Concern, Urgency};
use lb_config::Config;

/// The names of the NICs with LRO. They are displayed as the start of a sentence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LroNics(pub BTreeSet<String>);

impl LroNics {
    /// Returns true if no NIC has LRO.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns what the operator can do.
    pub fn fix(&self) -> String {
        let commands = self.0.iter().map(|nic| format!("ethtool -K {nic} lro off"));
        let commands = Vec::from_iter(commands).join("; ");
        format!("Run `{commands}`, now and at each boot.")
    }

    /// Returns the worst consequence for the services of `config`.
    pub fn concern(&self, config: &Config) -> Option<Concern> {
        let mut services = config
            .services
            .values()
            .filter(|it| !it.mode.is_proxy())
            .peekable();
        if self.is_empty() || services.peek().is_none() {
            return None;
        }
        let (urgency, effect) = if !services.all(|it| config.may_take_proxy(it)) {
            (
                Urgency::Soon,
                "large transfers through lb can be slow or hang",
            )
        } else if config.peers.is_some() {
            (
                Urgency::Soon,
                "the proxy serves new connections, which are not replicated",
            )
        } else {
            (Urgency::Note, "the proxy serves new connections")
        };
        Some(Concern {
            urgency,
            what: format!("{self}, so {effect}."),
            mend: self.fix(),
            manual: "guides/network.md#large-receive-offload".to_owned(),
        })
    }
}

impl fmt::Display for LroNics {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Vec::from_iter(self.0.iter().map(String::as_str)).join(" and ");
        let verb = if self.0.len() == 1 { "merges" } else { "merge" };
        write!(formatter, "{names} {verb} packets (LRO)")
    }
}
