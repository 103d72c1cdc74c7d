//! Sends random packets through the kernel program and through the same data path code in user
//! space (called the host here), and compares the results. Both start with the same random tables.
//! The host has no short path for handshakes, so the general steps check that of the kernel.
//!
//! `LB_FUZZ_PACKETS`, `LB_FUZZ_SECONDS` and `LB_FUZZ_SEED` control how long the tests run and which
//! seed they start with. `cargo xtask fuzz --minutes 10` sets them.

use std::env;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::log::LogSampling;
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_tests::privileged;
use lb_tests::rows::connection_log::{self, LogEntry};
use lb_tests::rows::family::Family;
use lb_tests::rows::frame::{ETH, checksum_partial, set_tcp_checksum};
use lb_tests::rows::invariants::{check_result, hex};
use lb_tests::rows::kernel::{Kernel, can_run_at_tc};
use lb_tests::rows::random::{self, Random};
use lb_tests::rows::{Hook, ObservedPacket, Outcome, REASONS_WITHOUT_ROW, host};

/// Number of packets per XDP mode and address family in the long tests: a million in total. This is
/// enough to cause every verdict reason.
const PACKETS: u64 = 250_000;
/// Number of packets at TC in the long tests.
const PACKETS_AT_TC: u64 = 50_000;
/// Number of packets in the short tests.
const FEW_PACKETS: u64 = 3_000;
/// The short tests use other seeds than the long ones, which count up from 1.
const SHORT_SEED: u64 = 1 << 20;
/// Number of packets between two changes of the tables that the agent writes.
const PACKETS_PER_TABLE_STATE: u64 = 20;
/// Number of table changes before everything starts again with a new seed.
const TABLE_STATES_PER_SEED: u64 = 8;

/// Number of packets for each verdict reason.
#[derive(Debug)]
struct ReasonCounts([u64; Reason::COUNT]);

impl Default for ReasonCounts {
    fn default() -> Self {
        Self([0; Reason::COUNT])
    }
}

/// When the tables of the kernel and the host are compared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Compare {
    /// After each packet.
    AfterEachPacket,
    /// Before each change of the tables. This is much faster, and a difference is still visible
    /// then.
    BeforeTableChange,
}

/// The hook of the kernel program.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mode {
    /// XDP in the driver.
    Native,
    /// XDP on socket buffers.
    Generic,
    /// TC. Three of four packets are incoming, one is outgoing.
    Tc,
}

impl Mode {
    const fn partial_checksum(self) -> PartialChecksum {
        match self {
            Self::Native => PartialChecksum::Finish,
            Self::Generic | Self::Tc => PartialChecksum::Keep,
        }
    }

    const fn packets(self) -> u64 {
        match self {
            Self::Native | Self::Generic => PACKETS,
            Self::Tc => PACKETS_AT_TC,
        }
    }

    fn load(self) -> Result<Kernel> {
        match self {
            Self::Native | Self::Generic => Kernel::load(self.partial_checksum()),
            Self::Tc => Kernel::at_tc(),
        }
    }

    /// Returns the direction of the next packet.
    fn hook(self, random: &mut Random) -> Hook {
        if self == Self::Tc && random.once_in(4) {
            Hook::Egress
        } else {
            Hook::Ingress
        }
    }

    /// Changes `packet` so that BPF_PROG_TEST_RUN can run it at this hook. Returns `None` if this
    /// is not possible.
    fn adapt_packet(self, mut packet: Vec<u8>) -> Option<Vec<u8>> {
        if self != Self::Tc {
            return Some(packet);
        }
        // Remove all VLAN tags.
        while let Some([0x81, 0x00] | [0x88, 0xa8]) = packet.get(12..14) {
            packet.drain(12..packet.len().min(16));
        }
        if checksum_partial(&packet) {
            set_tcp_checksum(&mut packet);
        }
        can_run_at_tc(&packet).then_some(packet)
    }
}

#[test]
fn a_few_random_packets_have_the_same_results_in_every_mode() {
    privileged!();
    for mode in [Mode::Native, Mode::Generic, Mode::Tc] {
        let mut kernel = mode.load().unwrap();
        run_seeds::<Ipv4>(&mut kernel, mode, SHORT_SEED, FEW_PACKETS, Duration::MAX).unwrap();
        run_seeds::<Ipv6>(&mut kernel, mode, SHORT_SEED, FEW_PACKETS, Duration::MAX).unwrap();
    }
}

mod endurance {
    mod extended {
        use super::super::*;

        #[test]
        fn kernel_and_host_agree_over_ipv4_at_tc() {
            privileged!();
            fuzz::<Ipv4>(Mode::Tc).expect("kernel and host agree");
        }

        #[test]
        fn kernel_and_host_agree_over_ipv6_at_tc() {
            privileged!();
            fuzz::<Ipv6>(Mode::Tc).expect("kernel and host agree");
        }

        #[test]
        fn kernel_and_host_agree_over_ipv4_in_native_mode() {
            privileged!();
            fuzz::<Ipv4>(Mode::Native).expect("kernel and host agree");
        }

        #[test]
        fn kernel_and_host_agree_over_ipv4_in_generic_mode() {
            privileged!();
            fuzz::<Ipv4>(Mode::Generic).expect("kernel and host agree");
        }

        #[test]
        fn kernel_and_host_agree_over_ipv6_in_native_mode() {
            privileged!();
            fuzz::<Ipv6>(Mode::Native).expect("kernel and host agree");
        }

        #[test]
        fn kernel_and_host_agree_over_ipv6_in_generic_mode() {
            privileged!();
            fuzz::<Ipv6>(Mode::Generic).expect("kernel and host agree");
        }
    }
}

fn fuzz<A: Family>(mode: Mode) -> Result<()> {
    let requested_packets = number_from_environment("LB_FUZZ_PACKETS")?;
    let seconds = number_from_environment("LB_FUZZ_SECONDS")?;
    let packets = requested_packets.unwrap_or(if seconds.is_some() {
        u64::MAX
    } else {
        mode.packets()
    });
    let time_limit = seconds.map_or(Duration::MAX, Duration::from_secs);
    let first_seed = number_from_environment("LB_FUZZ_SEED")?.unwrap_or(1);
    let counts = run_seeds::<A>(&mut mode.load()?, mode, first_seed, packets, time_limit)?;
    if counts.packets() < PACKETS || mode == Mode::Tc {
        return Ok(());
    }
    counts.check_all_reasons_occurred()
}

/// Runs one seed after the other, until `packets` or `time_limit` is reached.
fn run_seeds<A: Family>(
    kernel: &mut Kernel,
    mode: Mode,
    first_seed: u64,
    packets: u64,
    time_limit: Duration,
) -> Result<ReasonCounts> {
    let family = A::NAME;
    println!("{family}, {mode:?}: starting with LB_FUZZ_SEED={first_seed}");
    let mut counts = ReasonCounts::default();
    let start = Instant::now();
    let mut seed = first_seed;
    while counts.packets() < packets && start.elapsed() < time_limit {
        run_seed::<A>(kernel, mode, seed, &mut counts).with_context(|| {
            format!("with LB_FUZZ_SEED={seed} LB_FUZZ_PACKETS=1 ({family}, {mode:?})")
        })?;
        seed = seed.wrapping_add(1);
    }
    let (total, took) = (counts.packets(), start.elapsed().as_secs_f32());
    println!("{family}, {mode:?}: {total} packets in {took:.1} s, no difference; {counts}");
    Ok(counts)
}

fn number_from_environment(name: &str) -> Result<Option<u64>> {
    let Some(value) = env::var_os(name) else {
        return Ok(None);
    };
    let value = value.to_str().with_context(|| format!("read {name}"))?;
    let number = value.parse();
    Ok(Some(number.with_context(|| format!("read {name}"))?))
}

/// Runs the packets of one seed. If there is a difference, runs them again and compares after each
/// packet, to find the packet that causes it.
fn run_seed<A: Family>(
    kernel: &mut Kernel,
    mode: Mode,
    seed: u64,
    counts: &mut ReasonCounts,
) -> Result<()> {
    let Err(error) = run_seed_once::<A>(kernel, mode, seed, counts, Compare::BeforeTableChange)
    else {
        return Ok(());
    };
    let mut discarded_counts = ReasonCounts::default();
    run_seed_once::<A>(
        kernel,
        mode,
        seed,
        &mut discarded_counts,
        Compare::AfterEachPacket,
    )?;
    Err(error)
}

fn run_seed_once<A: Family>(
    kernel: &mut Kernel,
    mode: Mode,
    seed: u64,
    counts: &mut ReasonCounts,
    compare: Compare,
) -> Result<()> {
    let mut random = Random::new(seed);
    let mut state = random::random_tables(&mut random).translate::<A>();
    // Enable the connection log for every other seed.
    let logged = if seed.is_multiple_of(2) {
        connection_log::ALL
    } else {
        LogSampling::OFF
    };
    kernel.set_logged(logged)?;
    for _ in 0..TABLE_STATES_PER_SEED {
        let mut tables = state.to_fake_tables();
        tables.log_sampling = logged;
        tables.has_short_path = false;
        kernel.install(&state)?;
        for _ in 0..PACKETS_PER_TABLE_STATE {
            let packet = random::packet(&mut random, &host::connections(&tables));
            let hook = mode.hook(&mut random);
            let Some(packet) = mode.adapt_packet(packet) else {
                continue;
            };
            let by_host = host::run_packet(&tables, hook, &packet, mode.partial_checksum());
            let validity = check_result(&packet, &by_host, mode.partial_checksum());
            validity
                .with_context(|| format!("invalid result for {}: {by_host:#?}", hex(&packet)))?;
            counts.0[by_host.reason as usize] += 1;
            // BPF_PROG_TEST_RUN needs at least an Ethernet header.
            if packet.len() < ETH {
                continue;
            }
            let by_kernel = match hook {
                Hook::Ingress => kernel.run_expecting(&packet, by_host.reason),
                Hook::Egress => kernel.run_egress(&packet),
            };
            let by_kernel = by_kernel.with_context(|| hex(&packet))?;
            let by_host = match mode {
                Mode::Native | Mode::Generic => by_host,
                Mode::Tc => by_host.at_tc(),
            };
            let difference = by_kernel.difference(&by_host);
            if !difference.is_empty() {
                bail!("{}: result of the kernel:\n{difference}", hex(&packet));
            }
            if compare == Compare::AfterEachPacket {
                let host_connections = host::connections(&tables);
                let difference = kernel_outcome::<A>(kernel, &by_host)?.difference(&Outcome {
                    observed: by_host,
                    connections: host_connections,
                });
                if let Some(difference) = difference {
                    bail!("{}: result of the kernel:\n{difference}", hex(&packet));
                }
            }
        }
        let connections = host::connections(&tables);
        let by_kernel = kernel.connections()?;
        ensure!(
            by_kernel == connections,
            "the tables of kernel and host differ"
        );
        let kernel_log: Vec<LogEntry> = kernel.ended().iter().map(LogEntry::of).collect();
        let host_log: Vec<LogEntry> = tables.ended.borrow().iter().map(LogEntry::of).collect();
        ensure!(
            kernel_log == host_log,
            "the kernel logged {kernel_log:#?}, the host {host_log:#?}"
        );
        state = random::next_state(&mut random, &state, connections);
    }
    Ok(())
}

/// Returns an outcome with the kernel's connections and with `observed`. The packet was already
/// compared, so only the connections can differ from the host's outcome.
fn kernel_outcome<A: Family>(kernel: &mut Kernel, observed: &ObservedPacket) -> Result<Outcome<A>> {
    Ok(Outcome {
        observed: observed.clone(),
        connections: kernel.connections()?,
    })
}

impl ReasonCounts {
    fn packets(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Checks that each verdict reason has occurred, because otherwise the fuzzer would not test
    /// everything.
    fn check_all_reasons_occurred(&self) -> Result<()> {
        for (reason, count) in Reason::ALL.iter().zip(self.0) {
            let is_unreachable = REASONS_WITHOUT_ROW.contains(reason);
            ensure!(
                is_unreachable || count > 0,
                "no packet with the reason {reason:?}"
            );
        }
        Ok(())
    }
}

impl std::fmt::Display for ReasonCounts {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (reason, count) in Reason::ALL.iter().zip(self.0) {
            write!(out, "{} {count} ", reason.name())?;
        }
        Ok(())
    }
}
