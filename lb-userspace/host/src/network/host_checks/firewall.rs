//! Reads the host's firewall.
//!
//! `nft --json` prints the rules of nftables, but not the arguments of the extensions that iptables-nft
//! uses. `iptables-save` prints these, and the tables of iptables-legacy. A host often has only one of
//! the programs, so the kernel is asked which tables exist: a missing program only matters if a table
//! stays unread.

mod iptables;
mod nftables;
mod programs;
#[cfg(test)]
mod tests;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use lb_engine::host_rules::Table;
use programs::Failure;
use rustix::net::netlink::NETFILTER;

use super::netlink;
use crate::network::sock_diag::u32_at;

const NFT: &str = "nft --json list ruleset";

/// With a large set, `nft` needs seconds before it prints anything.
const TIMEOUT: Duration = Duration::from_secs(30);

const NFT_MSG_GETTABLE: u16 = 0x0a01;
const NFTA_TABLE_NAME: u16 = 1;
const NFTA_TABLE_FLAGS: u16 = 2;
const NFTA_TABLE_USE: u16 = 3;
const NFT_TABLE_F_DORMANT: u32 = 1;

/// What `lb` needs of the firewall.
#[derive(Clone, Debug, Default)]
pub(super) struct Ruleset {
    /// The tables that can change packets.
    pub tables: Arc<Vec<Table>>,
    /// The chains that test the owner of a socket.
    pub owner_tables: Arc<Vec<Table>>,
    /// True if a rule limits the number of open connections.
    pub counts_connections: bool,
    /// Why some rules cannot be read.
    pub failures: Vec<String>,
    /// What each command has printed.
    by_command: BTreeMap<String, Listing>,
}

/// The part of a [`Ruleset`] from one command.
#[derive(Clone, Debug)]
struct Listing {
    tables: Vec<Table>,
    owner_tables: Vec<Table>,
    counts_connections: bool,
}

impl Listing {
    /// The `tables` are those in `text`.
    fn of(text: &str, mut tables: Vec<Table>) -> Self {
        // The rules of a bridge are about frames.
        tables.retain(|table| !table.name.starts_with("bridge "));
        let owner_tables = tables.iter().filter_map(Table::owner_chains).collect();
        tables.iter_mut().for_each(Table::retain_changes);
        tables.retain(|table| !table.chains.is_empty());
        Self {
            tables,
            owner_tables,
            // These words in a comment only cost some CPU time.
            counts_connections: text.contains("connlimit") || text.contains("ct count"),
        }
    }
}

/// The sources of a [`Ruleset`].
trait Host {
    /// Returns the names of the tables of nftables that are in use, such as `ip nat`.
    fn nftables(&self) -> io::Result<BTreeSet<String>>;
    /// Returns true if iptables-legacy has tables of a family. Only root and the group of a file
    /// in `/proc` can see them, which `lb.service` sets.
    fn has_legacy_tables(&self, family: &str) -> bool;
    fn run(&self, command: &str) -> Result<String, Failure>;
}

impl Ruleset {
    pub fn read() -> Self {
        Self::default().read_again()
    }

    /// Returns the present rules. If a program fails, its previous rules stay, so that no service changes
    /// its path because of the failure.
    pub fn read_again(self) -> Self {
        self.read_from(&ThisHost)
    }

    fn read_from(self, host: &impl Host) -> Self {
        let mut reader = Reader {
            host,
            previous: self.by_command,
            ruleset: Self::default(),
        };
        let mut printed = reader.read_iptables("ip");
        printed.extend(reader.read_iptables("ip6"));
        reader.read_nftables(&printed);
        let mut ruleset = reader.ruleset;
        let listings = || ruleset.by_command.values();
        ruleset.tables = Arc::new(listings().flat_map(|it| it.tables.clone()).collect());
        ruleset.owner_tables =
            Arc::new(listings().flat_map(|it| it.owner_tables.clone()).collect());
        ruleset.counts_connections = listings().any(|it| it.counts_connections);
        ruleset
    }
}

struct Reader<'a, H> {
    host: &'a H,
    previous: BTreeMap<String, Listing>,
    ruleset: Ruleset,
}

impl<H: Host> Reader<'_, H> {
    /// Reads both variants of iptables. Returns the tables of nftables that were printed, each with
    /// whether it was complete.
    fn read_iptables(&mut self, family: &str) -> BTreeMap<String, bool> {
        let mut printed = BTreeMap::new();
        let command = format!("{family}tables-save");
        let output = self.host.run(&command);
        // In older versions, the listing itself does not name the variant.
        let is_nft = output.is_ok()
            && self
                .host
                .run(&format!("{command} --version"))
                .is_ok_and(|version| version.contains("nf_tables"));
        let has_read_legacy = output.is_ok() && !is_nft;
        match output {
            Ok(text) => {
                let tables = iptables::parse(&text, family);
                if is_nft {
                    let is_complete = iptables::is_complete(&text);
                    printed.extend(tables.iter().map(|table| (table.name.clone(), is_complete)));
                }
                self.add(&command, Listing::of(&text, tables));
            }
            Err(Failure::Missing) => {}
            // For example, it is iptables-legacy, which needs root.
            Err(failure) => self.fail(&command, &failure),
        }
        if !has_read_legacy && self.host.has_legacy_tables(family) {
            let command = format!("{family}tables-legacy-save");
            match self.host.run(&command) {
                Ok(text) => self.add(&command, Listing::of(&text, iptables::parse(&text, family))),
                Err(failure) => self.fail(&command, &failure),
            }
        }
        printed
    }

    fn read_nftables(&mut self, printed: &BTreeMap<String, bool>) {
        let names = match self.host.nftables() {
            Ok(names) if names.is_empty() => return,
            Ok(names) => names,
            Err(error) => return self.fail(NFT, &Failure::Io(error)),
        };
        let is_printed = |name: &str| printed.contains_key(name);
        let parse = |text: String| {
            let tables = nftables::parse(&text, &is_printed).ok_or(Failure::Format)?;
            Ok((text, tables))
        };
        match self.host.run(NFT).and_then(parse) {
            Ok((text, mut tables)) => {
                // Some versions of `nft` print a wrong flag for a dormant table.
                tables.retain(|table| names.contains(&table.name));
                let mut listing = Listing::of(&text, tables);
                // `nft` hides the arguments of extensions, so its copy of a rule may match any server.
                listing
                    .owner_tables
                    .retain(|table| printed.get(&table.name) != Some(&true));
                self.add(NFT, listing);
            }
            Err(_) if names.iter().all(|name| printed.get(name) == Some(&true)) => {}
            Err(failure) => self.fail(NFT, &failure),
        }
    }

    fn add(&mut self, command: &str, listing: Listing) {
        self.ruleset.by_command.insert(command.to_owned(), listing);
    }

    fn fail(&mut self, command: &str, failure: &Failure) {
        let subject = match (failure, command.split_once(' ')) {
            (Failure::Missing, Some((program, _))) => program,
            _ => command,
        };
        self.ruleset.failures.push(format!("`{subject}` {failure}"));
        self.ruleset
            .by_command
            .extend(self.previous.remove_entry(command));
    }
}

struct ThisHost;

impl Host for ThisHost {
    fn nftables(&self) -> io::Result<BTreeSet<String>> {
        let any_family = [0; 4];
        netlink::list(NETFILTER, NFT_MSG_GETTABLE, &any_family, parse_table)
            .map(BTreeSet::from_iter)
    }

    fn has_legacy_tables(&self, family: &str) -> bool {
        let names = fs::read(format!("/proc/thread-self/net/{family}_tables_names"));
        names.is_ok_and(|names| !names.is_empty())
    }

    fn run(&self, command: &str) -> Result<String, Failure> {
        programs::run(command, TIMEOUT)
    }
}

/// Returns the name of a table, unless it is empty, dormant or of another family.
fn parse_table(message: &[u8]) -> Option<String> {
    let family = match i32::from(*message.first()?) {
        libc::NFPROTO_INET => "inet",
        libc::NFPROTO_IPV4 => "ip",
        libc::NFPROTO_IPV6 => "ip6",
        libc::NFPROTO_BRIDGE => "bridge",
        _ => return None,
    };
    let attribute = |kind| netlink::attribute(message.get(4..)?, kind);
    let number = |kind| u32_at(attribute(kind)?, 0).map(u32::from_be);
    let is_dormant = number(NFTA_TABLE_FLAGS)? & NFT_TABLE_F_DORMANT != 0;
    let is_empty = number(NFTA_TABLE_USE)? == 0;
    let name = String::from_utf8_lossy(attribute(NFTA_TABLE_NAME)?);
    (!is_dormant && !is_empty).then(|| format!("{family} {}", name.trim_end_matches('\0')))
}
