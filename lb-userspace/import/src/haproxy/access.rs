//! `acl`, `tcp-request` and `http-request`: which clients may connect.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use ipnet::IpNet;
use lb_config::{Rate, Route, SourceLimits};

use super::proxy::{Proxy, StickTables};
use crate::access_rules::{OrderedRules, enclosing};
use crate::address::parse_prefix;
use crate::line::Line;
use crate::mapping::DIRECTIVES;
use crate::model::{Notes, Service};

/// Remark for a limit that does not apply to all clients.
const NO_EXEMPTIONS: &str = "the limits of `source` apply to all clients, without exceptions";

/// Which clients may connect, and how many connections each of them can have.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Access {
    pub(super) allow: Vec<IpNet>,
    pub(super) deny: Vec<IpNet>,
    pub(super) source: SourceLimits,
}

/// The condition of an ACL.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AclTest {
    /// Always true.
    Always,
    /// The client's address is in one of these prefixes. If the flag is true, the test is negated.
    Source(Vec<IpNet>, bool),
    /// The client connected to one of these ports.
    Ports(Vec<u16>),
    /// Exactly one server is available, which the route `leader` ensures without a rule. If the
    /// flag is true, the test is negated.
    OneLeader(bool),
    /// The section with this name has at least this many available servers. If the flag is true,
    /// the test is negated.
    HasServers(String, u32, bool),
    /// The client has more than this number of open connections.
    ConnectionsAbove(u32),
    /// The client has opened more than this number of connections in the period of the stick table.
    RateAbove(u32),
}

/// Parses the condition after `if` or `unless`. Returns `None` if `lb` has no equivalent.
pub(super) fn parse_condition(proxy: &Proxy, words: &[String]) -> Option<AclTest> {
    let Some((word, words)) = words.split_first() else {
        return Some(AclTest::Always);
    };
    let unless = match word.to_ascii_lowercase().as_str() {
        "if" => false,
        "unless" => true,
        _ => return None,
    };
    let is_or = |word: &String| word == "||" || word.eq_ignore_ascii_case("or");
    if !words.iter().any(is_or) {
        return parse_term(proxy, words, unless);
    }
    let mut prefixes = Vec::new();
    for term in words.split(is_or) {
        match parse_term(proxy, term, false)? {
            AclTest::Source(more, false) => prefixes.extend(more),
            _ => return None,
        }
    }
    Some(AclTest::Source(prefixes, unless))
}

/// Parses a single ACL: its name, or a test in braces.
fn parse_term(proxy: &Proxy, words: &[String], unless: bool) -> Option<AclTest> {
    let text = words.join(" ");
    let (text, is_negated) = match text.strip_prefix('!') {
        Some(text) => (text.trim(), !unless),
        None => (text.trim(), unless),
    };
    let anonymous = text
        .strip_prefix('{')
        .and_then(|text| text.strip_suffix('}'));
    let tests: Vec<Vec<String>> = match anonymous {
        Some(test) => vec![test.split_whitespace().map(str::to_owned).collect()],
        None if text.eq_ignore_ascii_case("true") && !is_negated => return Some(AclTest::Always),
        None => {
            let lines = proxy.acls.get(text)?.iter();
            lines
                .map(|line: &Line| line.words_from(2).to_vec())
                .collect()
        }
    };
    let first_fetch = tests.first()?.first()?.to_ascii_lowercase();
    let values = || {
        let pairs = tests.iter().flat_map(|words| words.windows(2));
        // Skip flags and the argument of `-m`. For numbers, `-m int` is the default anyway.
        let is_value = |pair: &&[String]| pair[0] != "-m" && !pair[1].starts_with('-');
        pairs.filter(is_value).map(|pair| &pair[1])
    };
    let is_single_fetch = tests.iter().all(|words| {
        let word = words.first().map(|word| word.to_ascii_lowercase());
        word.as_deref() == Some(first_fetch.as_str())
    });
    match first_fetch.split('(').next().unwrap_or_default() {
        "src" if is_single_fetch => {
            let uses_pattern_file = tests.iter().flatten().any(|word| word == "-f");
            let prefixes: Option<Vec<IpNet>> = values().map(|word| parse_prefix(word)).collect();
            prefixes
                .filter(|prefixes| !uses_pattern_file && !prefixes.is_empty())
                .map(|prefixes| AclTest::Source(prefixes, is_negated))
        }
        "dst_port" if !is_negated && is_single_fetch => {
            let ports: Option<Vec<u16>> = values().map(|word| word.parse().ok()).collect();
            ports.map(AclTest::Ports)
        }
        _ if tests.len() != 1 => None,
        "nbsrv" => {
            let fetch = tests[0][0].trim_end_matches(')');
            let section = fetch
                .split_once('(')
                .map_or(&*proxy.name, |(_, section)| section);
            match parse_comparison(values())? {
                Comparison::Equal(1) => Some(AclTest::OneLeader(is_negated)),
                Comparison::Above(count) => Some(AclTest::HasServers(
                    section.to_owned(),
                    count.checked_add(1)?,
                    is_negated,
                )),
                Comparison::Below(count) => {
                    Some(AclTest::HasServers(section.to_owned(), count, !is_negated))
                }
                Comparison::Equal(_) => None,
            }
        }
        // `sc0_conn_cur`, `sc_conn_cur(0)` or `src_conn_cur`.
        fetch if !is_negated && fetch.starts_with('s') => {
            let Comparison::Above(count) = parse_comparison(values())? else {
                return None;
            };
            match fetch.split_once('_')?.1 {
                "conn_cur" => Some(AclTest::ConnectionsAbove(count)),
                "conn_rate" => Some(AclTest::RateAbove(count)),
                _ => None,
            }
        }
        _ => None,
    }
}

/// The comparison of a number in an ACL.
enum Comparison {
    Equal(u32),
    Above(u32),
    Below(u32),
}

/// Parses `gt 0`, `ge 1`, `eq 1` or `1`. `eq 0` and `le 0` are the same as `lt 1`.
fn parse_comparison<'a>(mut words: impl Iterator<Item = &'a String>) -> Option<Comparison> {
    let first = words.next()?.to_ascii_lowercase();
    let (operator, number) = match words.next() {
        Some(number) => (first.as_str(), number.parse().ok()?),
        None => ("eq", first.parse().ok()?),
    };
    match (operator, number) {
        _ if words.next().is_some() => None,
        ("eq", 0) => Some(Comparison::Below(1)),
        ("eq", number) => Some(Comparison::Equal(number)),
        ("gt", number) => Some(Comparison::Above(number)),
        ("ge", 1..) => Some(Comparison::Above(number - 1)),
        ("lt", 1..) => Some(Comparison::Below(number)),
        ("le", number) => Some(Comparison::Below(u32::checked_add(number, 1)?)),
        _ => None,
    }
}

/// Converts the access rules of a frontend and its backend, for a service with this route.
/// `is_ipv4` is the address family of its clients.
pub(super) fn read_access(
    stick_tables: &StickTables<'_>,
    (frontend, backend): (&Proxy, &Proxy),
    route: Route,
    is_ipv4: bool,
    notes: &mut Notes,
) -> Access {
    let mut reader = RuleReader {
        stick_tables,
        backend,
        route,
        source: SourceLimits::default(),
        tracking: None,
    };
    let separate_backend = Some(backend).filter(|backend| backend.line != frontend.line);
    let mut rule_sets = Vec::new();
    for proxy in [Some(frontend), separate_backend].into_iter().flatten() {
        for set in RULE_SETS {
            let rules = proxy.connection_rules.iter();
            let rules: Vec<Rule<'_>> = rules.filter_map(|line| Rule::parse(line, set)).collect();
            if !rules.is_empty() {
                rule_sets.push(reader.read_set(proxy, &rules, notes));
            }
        }
    }
    let rules = rule_sets.into_iter().reduce(OrderedRules::intersect);
    let (allow, deny) = rules.unwrap_or_default().to_allow_and_deny(is_ipv4);
    Access {
        allow,
        deny,
        source: reader.source,
    }
}

/// Reports if the `second` section of a service, for its reads or its fallback, admits other clients
/// than `access`, which the service gets from the section `main`.
pub(super) fn compare_second_section(
    stick_tables: &StickTables<'_>,
    [frontend, main, second]: [&Proxy; 3],
    (access, service): (&Access, &Service),
    notes: &mut Notes,
) {
    let route = service.keys.reads.unwrap_or(service.route);
    let is_ipv4 = service.listen.is_ipv4();
    if read_access(stick_tables, (frontend, second), route, is_ipv4, notes) == *access {
        return;
    }
    let reason = format!(
        "all sections of a service have the same access rules: those of {}",
        main.name
    );
    match second.connection_rules.first() {
        Some(line) => line.warn_about_access(reason, notes),
        None => notes.warn_minor(second.line, format!("section {}", second.name), reason),
    }
}

/// The rule sets of a section, in the order of their evaluation. A client has to pass all sets:
/// `accept` only skips the later rules of its own set.
const RULE_SETS: [&str; 4] = ["connection", "session", "content", "http-request"];

/// A `tcp-request` or `http-request` line.
struct Rule<'a> {
    line: &'a Line,
    /// The name that `tcp-request` has for the action.
    action: String,
    /// The rest of the line, starting with `if` or `unless`. Empty if there is no condition.
    condition: &'a [String],
}

impl<'a> Rule<'a> {
    /// Returns `None` if the line belongs to another rule set.
    fn parse(line: &'a Line, set: &str) -> Option<Self> {
        let at = (0..2).find(|at| line.lowercase_word(*at) == set)?;
        let action = line.lowercase_word(at + 1);
        let begins_condition = |at: &usize| ["if", "unless"].contains(&&*line.lowercase_word(*at));
        let condition = (0..line.words.len()).find(begins_condition);
        Some(Self {
            line,
            action: match action.as_str() {
                "allow" => "accept".to_owned(),
                "deny" | "silent-drop" => "reject".to_owned(),
                _ => action,
            },
            condition: line.words_from(condition.unwrap_or(line.words.len())),
        })
    }
}

/// Reads the rule sets of a service.
struct RuleReader<'a> {
    stick_tables: &'a StickTables<'a>,
    backend: &'a Proxy,
    route: Route,
    source: SourceLimits,
    /// The last `track-sc` rule. In later rules, the counters include the new connection.
    tracking: Option<&'a Line>,
}

impl<'a> RuleReader<'a> {
    /// Reads a rule set. Returns its rules about the client's address, and stores its connection
    /// and rate limits in `self.source`.
    fn read_set(&mut self, proxy: &Proxy, set: &[Rule<'a>], notes: &mut Notes) -> OrderedRules {
        let mut rules = OrderedRules::default();
        // The prefixes of `reject if !{ src … }`. Only clients in these prefixes can connect, and a
        // later rule can still reject them.
        let mut required_prefixes: Vec<Vec<IpNet>> = Vec::new();
        let first_accept = set.iter().position(|rule| rule.action == "accept");
        let last_reject = set.iter().rposition(|rule| rule.action == "reject");
        for (index, rule) in set.iter().enumerate() {
            let line = rule.line;
            if rule.action.starts_with("track-sc") && line.lowercase_word(3) == "src" {
                self.tracking = Some(line);
                if !rule.condition.is_empty() {
                    line.warn(NO_EXEMPTIONS, notes);
                }
                continue;
            }
            let test = parse_condition(proxy, rule.condition);
            if matches!(
                test,
                Some(AclTest::ConnectionsAbove(_) | AclTest::RateAbove(_))
            ) && first_accept.is_some_and(|first| first < index)
            {
                line.warn(NO_EXEMPTIONS, notes);
            }
            match (rule.action.as_str(), test) {
                ("accept", _) if last_reject.is_none_or(|last| last < index) => {}
                ("accept", Some(AclTest::Always)) => break,
                ("reject", Some(AclTest::Always)) => {
                    rules.add(None, false);
                }
                ("accept", Some(AclTest::Source(prefixes, false)))
                    if required_prefixes.is_empty() =>
                {
                    rules.add_all(prefixes, true);
                }
                ("reject", Some(AclTest::Source(prefixes, false))) => {
                    rules.add_all(prefixes, false)
                }
                ("reject", Some(AclTest::Source(prefixes, true))) => {
                    required_prefixes.push(prefixes);
                }
                ("reject", Some(AclTest::OneLeader(true))) if self.route == Route::Leader => {
                    let reason = "`route = \"leader\"` rejects connections while there is no leader. But \
                                  if a second server claims to lead, the first one keeps the writes";
                    line.warn_minor(reason, notes);
                }
                ("reject", Some(AclTest::HasServers(section, 1, true)))
                    if section == proxy.name || section == self.backend.name =>
                {
                    line.info("`lb` does this without a rule", notes);
                }
                ("reject", Some(AclTest::ConnectionsAbove(count))) => {
                    let allowed = count + u32::from(self.tracking.is_none());
                    let earlier = self.source.connections.unwrap_or(u32::MAX);
                    self.source.connections = Some(allowed.max(1).min(earlier));
                }
                ("reject", Some(AclTest::RateAbove(count))) => {
                    self.limit_rate(proxy, line, count, notes);
                }
                (action, _) => {
                    let reason = "the rule is left out. `lb` can only check the client's address, and \
                                  limit its connections: see `allow`, `deny` and `source`";
                    // `tcp-request` shares its harmless actions with `http-request`.
                    let words = ["http-request", action].map(str::to_owned);
                    match DIRECTIVES.haproxy_sections.is_harmless(&words) {
                        true => line.warn(reason, notes),
                        false => line.warn_about_access(reason, notes),
                    }
                }
            }
        }
        if !required_prefixes.is_empty() {
            rules.add_all(intersect(&required_prefixes), true);
            rules.add(None, false);
        }
        rules
    }

    /// Converts a rule that rejects clients with a `conn_rate` above `count`.
    fn limit_rate(&mut self, proxy: &Proxy, line: &Line, count: u32, notes: &mut Notes) {
        let name = self.tracking.unwrap_or(line).word_after("table");
        let table = self.stick_tables.get(name.unwrap_or(&proxy.name));
        let period = table.and_then(|table| table.rate_period);
        self.source.rate = period.and_then(|period| rate(count, period));
        let reason = match self.source.rate {
            Some(_) => {
                "`source.rate` rejects only the connections above this rate. HAProxy rejects all \
                 connections of a client while its rate is too high"
            }
            None if period.is_none() => {
                "not imported: no `stick-table` with `conn_rate(PERIOD)` was found. Set \
                 `source.rate`"
            }
            None => "not imported: `source.rate` must be at least one connection per second",
        };
        match self.source.rate {
            Some(_) => line.warn(reason, notes),
            None => line.warn_about_access(reason, notes),
        }
    }
}

/// Returns the prefixes that cover exactly the addresses that are in all lists.
fn intersect(lists: &[Vec<IpNet>]) -> Vec<IpNet> {
    // Only the outermost prefixes of a list are counted, so each list counts an address once.
    let mut counts: HashMap<IpNet, usize> = HashMap::new();
    for list in lists {
        let list: BTreeSet<IpNet> = list.iter().copied().collect();
        for &prefix in &list {
            let is_outermost = !enclosing(prefix).skip(1).any(|outer| list.contains(&outer));
            *counts.entry(prefix).or_default() += usize::from(is_outermost);
        }
    }
    let is_in_all = |prefix: &IpNet| {
        let counts = enclosing(*prefix).filter_map(|outer| counts.get(&outer));
        counts.sum::<usize>() == lists.len()
    };
    lists.iter().flatten().copied().filter(is_in_all).collect()
}

/// Returns the rate limit for `count` connections in `period`, or `None` if it is less than one per
/// second.
fn rate(count: u32, period: Duration) -> Option<Rate> {
    let per_second = u32::try_from(u64::from(count) / period.as_secs().max(1)).ok()?;
    (per_second > 0).then_some(Rate {
        per_second,
        burst: count,
    })
}
