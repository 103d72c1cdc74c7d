//! Sends random packets with random tables through the kernel program and through the data path on
//! the host, and compares the results.
//!
//! `LB_FUZZ_PACKETS`, `LB_FUZZ_SECONDS` and `LB_FUZZ_SEED` run it for longer than a normal test.
//! `cargo xtask fuzz --minutes 10` sets them.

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

/// Number of packets per XDP mode and address family in a normal test: a million in total. This is
/// enough to cause every verdict reason.
const PACKETS: u64 = 250_000;
/// Number of packets at TC.
const PACKETS_AT_TC: u64 = 50_000;
/// Timeout: several times the duration on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of packets before the agent's tables change.
const PACKETS_PER_WORLD: u64 = 20;
/// Number of table changes before everything starts again with a new seed.
const WORLDS_PER_LIFE: u64 = 8;

/// Number of packets for each verdict reason.
#[derive(Debug)]
struct Census([u64; Reason::COUNT]);

impl Default for Census {
    fn default() -> Self {
        Self([0; Reason::COUNT])
    }
}

/// When the tables of the kernel and the host are compared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Compare {
    /// After each packet.
    Often,
    /// Before each change of the tables. This is much faster, and a difference is still visible
    /// then.
    Seldom,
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
    const fn partial(self) -> PartialChecksum {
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
            Self::Native | Self::Generic => Kernel::load(self.partial()),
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
    fn shown(self, mut packet: Vec<u8>) -> Option<Vec<u8>> {
        if self != Self::Tc {
            return Some(packet);
        }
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

fn fuzz<A: Family>(mode: Mode) -> Result<()> {
    let asked = number("LB_FUZZ_PACKETS")?;
    let seconds = number("LB_FUZZ_SECONDS")?;
    let packets = asked.unwrap_or(if seconds.is_some() {
        u64::MAX
    } else {
        mode.packets()
    });
    let patience = match (asked, seconds) {
        (_, Some(seconds)) => Duration::from_secs(seconds),
        (Some(_), None) => Duration::MAX,
        (None, None) => WAIT_TIMEOUT,
    };
    let first_seed = number("LB_FUZZ_SEED")?.unwrap_or(1);
    let family = A::NAME;
    println!("{family}, {mode:?}: starting with LB_FUZZ_SEED={first_seed}");
    let mut kernel = mode.load()?;
    let mut census = Census::default();
    let start = Instant::now();
    let mut seed = first_seed;
    while census.packets() < packets && start.elapsed() < patience {
        run_seed::<A>(&mut kernel, mode, seed, &mut census).with_context(|| {
            format!("with LB_FUZZ_SEED={seed} LB_FUZZ_PACKETS=1 ({family}, {mode:?})")
        })?;
        seed = seed.wrapping_add(1);
    }
    let (all, took) = (census.packets(), start.elapsed().as_secs_f32());
    println!("{family}, {mode:?}: {all} packets in {took:.1} s, no difference; {census}");
    ensure!(
        seconds.is_some() || all >= packets,
        "only {all} of {packets} packets in {took:.1} s"
    );
    if all < PACKETS || mode == Mode::Tc {
        return Ok(());
    }
    census.complete()
}

fn number(name: &str) -> Result<Option<u64>> {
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
    census: &mut Census,
) -> Result<()> {
    let Err(error) = run_seed_once::<A>(kernel, mode, seed, census, Compare::Seldom) else {
        return Ok(());
    };
    let mut again = Census::default();
    run_seed_once::<A>(kernel, mode, seed, &mut again, Compare::Often)?;
    Err(error)
}

fn run_seed_once<A: Family>(
    kernel: &mut Kernel,
    mode: Mode,
    seed: u64,
    census: &mut Census,
    compare: Compare,
) -> Result<()> {
    let mut random = Random::new(seed);
    let mut world = random::world(&mut random).translate::<A>();
    // Enable the connection log for every other seed.
    let logged = if seed.is_multiple_of(2) {
        connection_log::ALL
    } else {
        LogSampling::OFF
    };
    kernel.set_logged(logged)?;
    for _ in 0..WORLDS_PER_LIFE {
        let mut tables = world.to_fake_tables();
        tables.log_sampling = logged;
        kernel.install(&world)?;
        for _ in 0..PACKETS_PER_WORLD {
            let packet = random::packet(&mut random, &host::connections(&tables));
            let hook = mode.hook(&mut random);
            let Some(packet) = mode.shown(packet) else {
                continue;
            };
            let by_host = host::run_packet(&tables, hook, &packet, mode.partial());
            let sane = check_result(&packet, &by_host, mode.partial());
            sane.with_context(|| format!("invalid result for {}: {by_host:#?}", hex(&packet)))?;
            census.0[by_host.reason as usize] += 1;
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
            if compare == Compare::Often {
                let of_host = host::connections(&tables);
                let difference = kernel_outcome::<A>(kernel, &by_host)?.difference(&Outcome {
                    observed: by_host,
                    connections: of_host,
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
        let told: Vec<LogEntry> = kernel.ended().iter().map(LogEntry::of).collect();
        let by_host: Vec<LogEntry> = tables.ended.borrow().iter().map(LogEntry::of).collect();
        ensure!(
            told == by_host,
            "the kernel logged {told:#?}, the host {by_host:#?}"
        );
        world = random::next_state(&mut random, &world, connections);
    }
    Ok(())
}

/// Returns the kernel's tables with a result that was already compared.
fn kernel_outcome<A: Family>(kernel: &mut Kernel, observed: &ObservedPacket) -> Result<Outcome<A>> {
    Ok(Outcome {
        observed: observed.clone(),
        connections: kernel.connections()?,
    })
}

impl Census {
    fn packets(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Checks that each verdict reason has occurred, because otherwise the fuzzer would not test
    /// everything.
    fn complete(&self) -> Result<()> {
        for (reason, count) in Reason::ALL.iter().zip(self.0) {
            let out_of_reach = REASONS_WITHOUT_ROW.contains(reason);
            ensure!(
                out_of_reach || count > 0,
                "no packet with the reason {reason:?}"
            );
        }
        Ok(())
    }
}

impl std::fmt::Display for Census {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (reason, count) in Reason::ALL.iter().zip(self.0) {
            write!(out, "{} {count} ", reason.name())?;
        }
        Ok(())
    }
}
