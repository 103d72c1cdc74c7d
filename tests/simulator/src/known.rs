//! The faults of `lb` that the simulator finds, and that are not fixed yet.
//!
//! A failure belongs to the first fault that has its system, its symptom and one of its
//! circumstances. Any other failure fails the run. Delete a fault here when you fix it.

use crate::checker::Circumstance::{self, *};
use crate::checker::Failure;
use crate::checker::Symptom::{self, *};
use crate::servers::System::{self, *};

#[derive(Debug, PartialEq, Eq)]
pub struct KnownFault {
    pub name: &'static str,
    systems: &'static [System],
    /// The first symptom is the one in `name`. The others come with it.
    pub symptoms: &'static [Symptom],
    circumstance: Circumstance,
    /// A seed that shows the first symptom.
    pub seed: u64,
}

pub const KNOWN_FAULTS: &[KnownFault] = &[
    KnownFault {
        name: "after a reload to another cluster, the old cluster keeps the clients",
        systems: &[RaftNode, Etcd, Patroni],
        symptoms: &[
            ForeignWriter,
            Outage,
            NeedlessReset,
            MisplacedVip,
            NoRecovery,
        ],
        circumstance: OldCluster,
        seed: 80,
    },
    KnownFault {
        name: "a reused host takes the clients into another cluster",
        systems: &[Etcd, Patroni, Postgresql, Galera],
        symptoms: &[
            ForeignWriter,
            Outage,
            NeedlessReset,
            MisplacedVip,
            NoRecovery,
        ],
        circumstance: ReusedHost,
        seed: 789,
    },
    KnownFault {
        name: "a replica on a higher timeline stops the writes",
        systems: &[Patroni],
        symptoms: &[Outage, NeedlessReset, MisplacedVip, NoRecovery],
        circumstance: HigherTermOfReplica,
        seed: 432,
    },
    KnownFault {
        name: "after a restore or with new Sentinels, the old term stops the writes",
        systems: &[RaftNode, Etcd, Patroni, Redis, Postgresql],
        symptoms: &[
            Outage,
            NeedlessReset,
            MisplacedVip,
            NoRecovery,
            DeposedWriter,
        ],
        circumstance: HigherTermBeforeRestore,
        seed: 519,
    },
    KnownFault {
        name: "a replica without read_only stops or takes the writes",
        systems: &[Mysql],
        symptoms: &[
            DeposedWriter,
            Outage,
            NeedlessReset,
            MisplacedVip,
            NoRecovery,
        ],
        circumstance: WritableReplica,
        seed: 955,
    },
    KnownFault {
        name: "a Galera node that is bootstrapped alone gets clients",
        systems: &[Galera],
        symptoms: &[
            DeposedWriter,
            Outage,
            NeedlessReset,
            MisplacedVip,
            NoRecovery,
        ],
        circumstance: DivergedServer,
        seed: 376,
    },
    KnownFault {
        name: "a new agent writes to the old leader",
        systems: &[Postgresql, Redis, Patroni, Etcd],
        symptoms: &[DeposedWriter],
        circumstance: KnownToEarlierAgent,
        seed: 84,
    },
    KnownFault {
        name: "a balancer writes to a leader that its peer knows to be deposed",
        systems: &[Postgresql, Redis],
        symptoms: &[DeposedWriter],
        circumstance: KnownToPeer,
        seed: 113,
    },
    KnownFault {
        name: "a server of the file is forgotten",
        systems: &[Patroni],
        symptoms: &[Outage, MisplacedVip, NoRecovery],
        circumstance: ForgottenServer,
        seed: 566,
    },
    KnownFault {
        name: "a balancer knows none of the running members",
        systems: &[RaftNode, Etcd, Patroni],
        symptoms: &[NoRecovery, MisplacedVip],
        circumstance: UnknownLeader,
        seed: 683,
    },
    KnownFault {
        name: "the VIP stays on a balancer that cannot reach the leader",
        systems: System::ALL,
        symptoms: &[MisplacedVip],
        circumstance: Unreachable,
        seed: 26,
    },
    KnownFault {
        name: "a busy server loses its sessions",
        systems: System::ALL,
        symptoms: &[NeedlessReset],
        circumstance: Busy,
        seed: 281,
    },
    KnownFault {
        name: "a lagging replica loses its sessions",
        systems: &[Patroni],
        symptoms: &[NeedlessReset],
        circumstance: Lagging,
        seed: 440,
    },
    KnownFault {
        name: "a donor loses its sessions",
        systems: &[Galera],
        symptoms: &[NeedlessReset],
        circumstance: Donor,
        seed: 669,
    },
    KnownFault {
        name: "adding a discovered server to the file resets its sessions",
        systems: &[RaftNode, Etcd, Patroni],
        symptoms: &[NeedlessReset],
        circumstance: Renamed,
        seed: 380,
    },
    KnownFault {
        name: "a replica without a leader loses its sessions",
        systems: &[RaftNode, Etcd, Redis, Galera],
        symptoms: &[NeedlessReset],
        circumstance: Leaderless,
        seed: 998,
    },
    KnownFault {
        name: "Sentinels that name a server outside of the pool are ignored",
        systems: &[Redis],
        symptoms: &[DeposedWriter],
        circumstance: UnknownLeader,
        seed: 197,
    },
    KnownFault {
        name: "a replica with its own history gets reads",
        systems: &[Patroni],
        symptoms: &[Outage],
        circumstance: DivergedServer,
        seed: 1041,
    },
    KnownFault {
        name: "a balancer that cannot reach its peers' Galera node serves no writes",
        systems: &[Galera],
        symptoms: &[Outage, MisplacedVip],
        circumstance: PeersServerUnreachable,
        seed: 996,
    },
    KnownFault {
        name: "a new Redis primary gets no writes while the Sentinels are silent",
        systems: &[Redis],
        symptoms: &[Outage, MisplacedVip],
        circumstance: NoStore,
        seed: 100_914,
    },
];

/// Returns the index of the fault that explains a failure.
pub fn find(system: System, failure: &Failure) -> Option<usize> {
    KNOWN_FAULTS.iter().position(|fault| {
        fault.systems.contains(&system)
            && fault.symptoms.contains(&failure.symptom)
            && failure.circumstances.contains(&fault.circumstance)
    })
}
