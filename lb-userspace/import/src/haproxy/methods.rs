//! Evaluates `use_backend` rules that select a section by the method of a request.

use std::collections::BTreeSet;

use super::proxy::Proxy;
use crate::line::Line;

/// The methods of reads in the mode `http`.
const READS: [&str; 3] = ["GET", "HEAD", "OPTIONS"];
const WRITES: [&str; 4] = ["POST", "PUT", "PATCH", "DELETE"];
/// Stands for all methods that are in neither list, and that no rule names.
const OTHERS: &str = "all rare methods";
/// More rules, or words in a condition, are not evaluated, because the work grows with their square.
const PARTS_MAX: usize = 64;

/// The two sections between which a frontend splits its requests.
pub(super) struct Split<'a> {
    pub(super) writes: &'a str,
    /// The section that gets GET.
    pub(super) reads: &'a str,
    /// The writes of `lb` that HAProxy does not send to `writes`.
    other_writes: Vec<String>,
    /// The reads of `lb` that HAProxy does not send to `reads`.
    other_reads: Vec<String>,
    /// The methods that HAProxy refuses, because they have no section.
    pub(super) refused: Vec<String>,
}

impl<'a> Split<'a> {
    /// Returns `None` unless the `rules` only test the method, and separate GET from a write.
    pub(super) fn find(
        frontend: &Proxy,
        rules: &[&'a Line],
        default: Option<&'a str>,
    ) -> Option<Self> {
        if rules.len() > PARTS_MAX {
            return None;
        }
        let rules = rules
            .iter()
            .map(|&line| Some((parse_condition(frontend, line.words_from(2))?, line.word(1))));
        let rules: Vec<(Methods, &str)> = rules.collect::<Option<_>>()?;
        let select = |method: &str| {
            let rule = rules.iter().find(|(methods, _)| methods.contains(method));
            rule.map(|(_, section)| *section).or(default)
        };
        let reads = select("GET")?;
        let writes = WRITES
            .into_iter()
            .filter_map(select)
            .find(|it| *it != reads)?;

        let named = rules.iter().flat_map(|(methods, _)| &methods.names);
        let named = named.map(String::as_str);
        let named = named.filter(|method| !READS.contains(method) && !WRITES.contains(method));
        let all_writes = WRITES.into_iter().chain(BTreeSet::from_iter(named));
        let all_writes = Vec::from_iter(all_writes.chain([OTHERS]));
        let mut sections = READS.iter().chain(&all_writes).filter_map(|it| select(it));
        let missing_in = |section, methods: &[&str]| {
            let missing = methods.iter().filter(|it| select(it) != Some(section));
            missing.map(|&method| method.to_owned()).collect()
        };
        let refused = READS
            .iter()
            .chain(&all_writes)
            .filter(|it| select(it).is_none());
        sections
            .all(|it| it == reads || it == writes)
            .then(|| Self {
                writes,
                reads,
                other_writes: missing_in(writes, &all_writes),
                other_reads: missing_in(reads, &READS),
                refused: refused.map(|&method| method.to_owned()).collect(),
            })
    }

    /// Returns a sentence about the methods that `lb` sends to other servers than HAProxy, if any.
    pub(super) fn describe_difference(&self) -> Option<String> {
        let moved = [
            (&self.other_writes, self.writes),
            (&self.other_reads, self.reads),
        ];
        let moved = moved.iter().filter(|(methods, _)| !methods.is_empty());
        let moved = moved
            .map(|(methods, section)| format!("backend {section} gets {}", methods.join(", ")));
        let moved = Vec::from_iter(moved).join(", and ");
        (!moved.is_empty()).then(|| {
            format!(
                "in `lb`, GET, HEAD and OPTIONS are reads, and all other methods are writes. So unlike \
                 in HAProxy, {moved}. `read_paths` and `write_paths` make exceptions"
            )
        })
    }
}

/// A set of methods.
#[derive(Clone, Default)]
struct Methods {
    names: BTreeSet<String>,
    /// True if the set has all methods except `names`.
    is_complement: bool,
}

impl Methods {
    fn of<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            names: names.into_iter().map(str::to_ascii_uppercase).collect(),
            is_complement: false,
        }
    }

    fn contains(&self, method: &str) -> bool {
        self.names.contains(method) != self.is_complement
    }

    fn negate_if(mut self, is_negated: bool) -> Self {
        self.is_complement ^= is_negated;
        self
    }

    fn union(&self, other: &Self) -> Self {
        let is_complement = self.is_complement || other.is_complement;
        let is_exception =
            |it: &&String| (self.contains(it) || other.contains(it)) != is_complement;
        let names = self.names.union(&other.names).filter(is_exception);
        Self {
            names: names.cloned().collect(),
            is_complement,
        }
    }
}

/// Returns the methods that fulfill a condition, which begins with `if` or `unless`. Returns `None` if
/// it tests anything else.
fn parse_condition(proxy: &Proxy, words: &[String]) -> Option<Methods> {
    let (keyword, words) = words.split_first().filter(|_| words.len() <= PARTS_MAX)?;
    let is_unless = keyword.eq_ignore_ascii_case("unless");
    if !is_unless && !keyword.eq_ignore_ascii_case("if") {
        return None;
    }
    let mut accepted = Methods::default();
    for terms in words.split(|word| word == "||" || word.eq_ignore_ascii_case("or")) {
        accepted = accepted.union(&parse_terms(proxy, terms)?);
    }
    Some(accepted.negate_if(is_unless))
}

/// Returns the methods that fulfill all ACLs in `words`.
fn parse_terms(proxy: &Proxy, mut words: &[String]) -> Option<Methods> {
    let (mut rejected, mut is_negated) = (None::<Methods>, false);
    while let Some(word) = words.split_off_first() {
        let name = word.trim_start_matches('!');
        is_negated ^= (word.len() - name.len()) % 2 == 1;
        let methods = match name {
            "" => continue,
            "{" => {
                let end = words.iter().position(|word| word == "}")?;
                let test = parse_test(&words[..end])?;
                words = &words[end + 1..];
                test
            }
            _ => parse_acl(proxy, name)?,
        };
        let failing = methods.negate_if(!std::mem::take(&mut is_negated));
        rejected = Some(rejected.unwrap_or_default().union(&failing));
    }
    Some(rejected?.negate_if(true))
}

/// Returns the methods of a named or predefined ACL.
fn parse_acl(proxy: &Proxy, name: &str) -> Option<Methods> {
    let Some(lines) = proxy.acls.get(name) else {
        return Some(match name.strip_prefix("METH_")? {
            "GET" => Methods::of(["GET", "HEAD"]),
            method => Methods::of([method]),
        });
    };
    let mut methods = Methods::default();
    for line in lines {
        methods.names.extend(parse_test(line.words_from(2))?.names);
    }
    Some(methods)
}

/// Returns the methods of a test such as `method -i GET HEAD`.
fn parse_test(words: &[String]) -> Option<Methods> {
    let (fetch, mut values) = words.split_first()?;
    if !fetch.eq_ignore_ascii_case("method") {
        return None;
    }
    loop {
        values = match values {
            [flag, rest @ ..] if flag == "-i" || flag == "--" => rest,
            [flag, kind, rest @ ..] if flag == "-m" && kind == "str" => rest,
            // Other flags make the values patterns, or names of files.
            [flag, ..] if flag.starts_with('-') => return None,
            _ => return Some(Methods::of(values.iter().map(String::as_str))),
        };
    }
}
