//! The keys and words that status pages use. A field that merely differs between nodes, such as
//! `bootstrap`, may not follow an election, so only these count.

use std::sync::LazyLock;

use regex::Regex;

use super::fields::normalize;

/// A set of keys or words, without regard to case and punctuation.
pub(super) struct Words(LazyLock<Regex>);

impl Words {
    pub fn contains(&self, text: &str) -> bool {
        self.0.is_match(&normalize(text))
    }
}

macro_rules! words {
    ($pattern:literal) => {
        Words(LazyLock::new(|| {
            Regex::new(&format!($pattern)).expect("the pattern is valid")
        }))
    };
}

/// What may surround a role, as in `StateLeader` or `I am the leader`.
const FILLER: &str = "(raft|node|server|state|role|status|iam|is|the|a)*";
/// The kinds of names that a node has.
const NAME: &str = "id|uuid|name|node|server|member|peer|instance|replica|store|pod|host|ip|addr|\
                    address|url|uri|endpoint|identity|raft|http|api|g?rpc|advertised?|listen|bind";

pub(super) static LEADER: Words = words!("^{FILLER}(leader|leading|primary|master){FILLER}$");
/// Only means the leader if the other nodes have a role, too.
pub(super) static ACTIVE: Words = words!("^{FILLER}active$");
pub(super) static FOLLOWER: Words =
    words!("^{FILLER}(follower|following|replica|secondary|slave){FILLER}$");
pub(super) static LEARNER: Words = words!("^{FILLER}(learner|nonvoter|observer){FILLER}$");
/// What some programs call their followers.
pub(super) static STANDBY: Words =
    words!("^{FILLER}(standby|passive|backup|(not|non){FILLER}leader){FILLER}$");
/// The roles besides those of the leader, followers and learners.
pub(super) static OTHER_ROLE: Words = words!(
    "^{FILLER}((pre)?candidate|standby|passive|backup|witness|(not|non){FILLER}leader){FILLER}$"
);
/// The roles that a Raft leader cannot have in any sense.
pub(super) static DENIAL: Words = words!("^{FILLER}(follower|candidate){FILLER}$");
pub(super) static TRUE: Words = words!("^(true|yes)$");
pub(super) static FALSE: Words = words!("^(false|no)$");

pub(super) static ROLE_KEY: Words = words!("(^|state|role|status|mode)(name|str|string)?$");
/// A key that asks a question, so that 1 is no node ID.
pub(super) static QUESTION_KEY: Words = words!(
    "(is|am|ami)(the|raft|cluster|current|writable)?(leader|leading|primary|master)(node)?$"
);
pub(super) static FLAG_KEY: Words =
    words!("/(raft|cluster)?(leader|leading|leads|(has)?leadership|primary|master|isself)$");
pub(super) static LEADER_NAME_KEY: Words =
    words!("/(current|raft|cluster|known)*(leader|lead|primary|master)(info|hint)?(/?({NAME}))*$");
/// In a text, a key has no parts, so the name of the program may come first.
pub(super) static LEADER_NAME_TEXT_KEY: Words =
    words!("^/leader$|currentleader$|leader(id|name|node|host|addr|address)$");
pub(super) static LEADER_ADDRESS_KEY: Words = words!(
    "/(current|raft|cluster|known)*(leader|lead|primary|master)(info|hint)?(/?({NAME}|client|urls|port|0))*$"
);
/// A flag that is true on each node that knows a leader.
pub(super) static HAS_LEADER_KEY: Words = words!("hasleader$|leaderknown$");
pub(super) static CLUSTER_ID_KEY: Words = words!("cluster/?(id|uuid|name)$");
/// A path whose status is meant to show the role.
pub(super) static LEADER_PATH: Words = words!("lead|primary|master|writ|active");
pub(super) static HEALTH_PATH: Words = words!("health|ready|readi|live|/ping|/ok$");
/// What a node says while it cannot serve yet, as in `{"ready": false}`.
pub(super) static NOT_READY: Words =
    words!("loading|starting|initiali[sz]ing|recovering|notready|(ready|healthy)false");
/// In a page that is all about the leader.
pub(super) static ADDRESS_KEY: Words = words!("^(/?({NAME}|client|urls|port|0))+$");
/// A metric or a label that describes other nodes.
pub(super) static PEER_METRIC: Words = words!("peer|remote");
pub(super) static OWN_NAME_KEY: Words =
    words!("/(self|me|my|own|local|this|current|whoami|{NAME})+$");
pub(super) static TERM_KEY: Words = words!(
    "(/|current|cur|raft|leader|election|server|node)term$|(current|raft|leader|election)epoch$"
);
/// The parts of a page that describe other nodes.
pub(super) static PEER_KEY: Words =
    words!("/(peers?|members|nodes|servers|followers|replicas|voters|partners)/");
/// The parts of a page that describe the past or the configuration.
pub(super) static STATIC_KEY: Words = words!(
    "/(last|prev|former|old|was|initial|start|prefer|desired|default|bootstrap|seed|config|settings|labels|tags|log|snapshot|commit|applied|purged)"
);
/// The vote has the current term, but names a candidate.
pub(super) static VOTE_KEY: Words = words!("/vote");
pub(super) static SECRET_KEY: Words =
    words!("pass|pwd|secret|token|key|auth|credential|cookie|session|private|pin$");
