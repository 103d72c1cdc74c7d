//! How this program was compiled, and how large a configuration that build serves well.

use lb_config::{Config, Pool};
use tracing::{info, warn};

/// With more checks in a second, the quick build needs over a tenth of a core.
const QUICK_CHECKS_MAX: f64 = 400.0;
/// With more services, a reload of the quick build delays its decisions noticeably.
const QUICK_SERVICES_MAX: usize = 200;

/// A profile of `Cargo.toml`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Build {
    /// Only the kernel program, the proxy and the checks are optimized.
    Quick,
    /// Everything is optimized.
    Optimized,
    /// Has the assertions of the tests.
    Test,
}

impl Build {
    /// The build of this program.
    pub const CURRENT: Self = if cfg!(debug_assertions) {
        Self::Test
    } else if cfg!(optimized) {
        Self::Optimized
    } else {
        Self::Quick
    };

    /// Returns the name of this build, and when another build is better.
    pub fn describe(self) -> String {
        match self {
            Self::Quick => format!(
                "quick build: the kernel program, the proxy and the checks are optimized; for more \
                 than {QUICK_CHECKS_MAX} checks a second or {QUICK_SERVICES_MAX} services, or to use \
                 less memory, run `cargo xtask build`"
            ),
            Self::Optimized => "optimized build".to_owned(),
            Self::Test => "test build: a failed assertion ends the agent; to serve clients, run \
                           `cargo xtask build`"
                .to_owned(),
        }
    }

    /// Logs that this build is not for measurements; no-op for the optimized build. The path of the
    /// program does not show it, because `cargo xtask run` copies the quick build to `target/release`.
    pub(super) fn log_if_slower(self) {
        if self != Self::Optimized {
            info!("this build is not fully optimized; for a benchmark, run `cargo xtask build`");
        }
    }

    /// Returns the part of `config` that is too large for this build.
    fn find_excess(self, config: &Config) -> Option<String> {
        if self != Self::Quick {
            return None;
        }
        let checks: f64 = config.pools.values().map(checks_per_second).sum();
        let services = config.configured_services().count();
        if checks > QUICK_CHECKS_MAX {
            Some(format!("{checks:.0} checks a second"))
        } else if services > QUICK_SERVICES_MAX {
            Some(format!("{services} services"))
        } else {
            None
        }
    }
}

fn checks_per_second(pool: &Pool) -> f64 {
    pool.servers.len() as f64 / pool.check.interval.as_secs_f64()
}

/// Warns when the configuration becomes too large for this build.
#[derive(Debug, Default)]
pub(super) struct SizeWarning {
    is_too_large: bool,
}

impl SizeWarning {
    /// Must be called for each active configuration, because DNS and clusters add servers.
    pub(super) fn update(&mut self, config: &Config) {
        let excess = Build::CURRENT.find_excess(config);
        if let Some(excess) = &excess
            && !self.is_too_large
        {
            warn!(
                "{excess} are more than this quick build serves well, so it may notice failures \
                 late; use `cargo xtask run --release`, `cargo xtask build` or a package"
            );
        }
        self.is_too_large = excess.is_some();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::write_and_read;

    /// Returns a pool whose `servers` are checked ten times a second, and `services` for it.
    fn config(servers: u16, services: u16) -> Config {
        let addresses: Vec<String> = (1..=servers)
            .map(|port| format!("10.0.0.1:{port}"))
            .collect();
        let mut text = format!(
            "[pool.p]\nserver = {addresses:?}\ncheck = {{ type = 'tcp', interval = '100ms' }}\n"
        );
        for port in 1..=services {
            text += &format!(
                "[service.s{port}]\nlisten = '10.0.0.100:{port}'\npool = 'p'\nroute = 'any'\n"
            );
        }
        Config::parse(&text).unwrap()
    }

    #[test]
    fn only_the_quick_build_finds_a_configuration_too_large() {
        assert_eq!(Build::Quick.find_excess(&write_and_read()), None);
        assert_eq!(Build::Quick.find_excess(&config(40, 200)), None);
        for (config, excess) in [
            (config(41, 1), "410 checks a second"),
            (config(1, 201), "201 services"),
        ] {
            assert_eq!(Build::Quick.find_excess(&config).unwrap(), excess);
            assert_eq!(Build::Optimized.find_excess(&config), None);
        }
    }
}
