//! Converts the output of `nft --json list ruleset`, which libnftables-json(5) describes.
//!
//! Each version of `nft` adds expressions, and prints some as plain text. So a statement stays untyped
//! JSON until it is recognized, and an unknown one only affects its own rule.

mod matches;

use std::collections::{BTreeMap, BTreeSet};

use lb_engine::host_rules::{Condition, Effect, Rule, RuleKind, Table, Test};
use matches::{parse_match, tagged, value_without_mark};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::values::{self, rule};

/// The objects are parsed one by one, because a tree of all would need many times the size of the text.
#[derive(Deserialize)]
struct Listing<'a> {
    #[serde(borrow)]
    nftables: Vec<Entry<'a>>,
}

#[derive(Deserialize)]
struct Entry<'a> {
    #[serde(borrow)]
    chain: Option<&'a RawValue>,
    #[serde(borrow)]
    map: Option<&'a RawValue>,
    #[serde(borrow)]
    rule: Option<&'a RawValue>,
}

/// The fields of a chain, a map or a rule.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Object<'a> {
    family: String,
    table: String,
    name: String,
    chain: String,
    hook: String,
    policy: String,
    r#type: Value,
    expr: Vec<Value>,
    #[serde(borrow)]
    elem: Vec<&'a RawValue>,
}

impl<'a> Object<'a> {
    fn parse(json: &'a RawValue) -> Option<Self> {
        serde_json::from_str(json.get()).ok()
    }

    fn table_name(&self) -> String {
        format!("{} {}", self.family, self.table)
    }
}

/// The verdicts in the named maps of a table, by `@NAME`.
type VerdictMaps = BTreeMap<String, BTreeSet<Effect>>;

/// Returns the tables in `text`, or `None` if it is no listing. `is_read_by_iptables` says whether the
/// targets of iptables in a table are known from `iptables-save`.
pub(super) fn parse(text: &str, is_read_by_iptables: &dyn Fn(&str) -> bool) -> Option<Vec<Table>> {
    let entries = serde_json::from_str::<Listing<'_>>(text).ok()?.nftables;
    let mut tables = BTreeMap::<String, (Table, VerdictMaps)>::new();
    for json in entries.iter().filter_map(|entry| entry.chain) {
        let object = Object::parse(json)?;
        let (table, _) = tables.entry(object.table_name()).or_default();
        table.name = object.table_name();
        table.is_ipv4 = matches::is_ipv4(&object.family);
        let chain = table.chains.entry(object.name).or_default();
        chain.hook = values::hook(&object.hook);
        chain.is_nat = object.r#type == "nat";
        chain.drops_by_default = object.policy == "drop";
    }
    for json in entries.iter().filter_map(|entry| entry.map) {
        let object = Object::parse(json)?;
        let verdicts = object.elem.iter().filter_map(|element| {
            let pair: Value = serde_json::from_str(element.get()).ok()?;
            parse_verdict(&pair[1])
        });
        if let Some((_, maps)) = tables.get_mut(&object.table_name()) {
            maps.insert(format!("@{}", object.name), verdicts.collect());
        }
    }
    for json in entries.iter().filter_map(|entry| entry.rule) {
        let object = Object::parse(json)?;
        let (table, maps) = tables.get_mut(&object.table_name())?;
        let mut parser = RuleParser {
            maps,
            is_read_by_iptables: is_read_by_iptables(&table.name),
            conditions: Vec::new(),
            rules: Vec::new(),
        };
        for statement in &object.expr {
            parser.add_statement(statement);
        }
        if values::is_of_plugin(&object.table) || values::is_of_plugin(&object.chain) {
            parser
                .rules
                .retain(|rule| !matches!(rule.effect, Effect::Mark(_)));
        }
        let chain = table.chains.entry(object.chain).or_default();
        chain.rules.extend(parser.rules);
    }
    Some(tables.into_values().map(|(table, _)| table).collect())
}

struct RuleParser<'a> {
    maps: &'a VerdictMaps,
    is_read_by_iptables: bool,
    /// The conditions of the statements so far.
    conditions: Vec<Condition>,
    rules: Vec<Rule>,
}

impl RuleParser<'_> {
    fn add_statement(&mut self, statement: &Value) {
        if let Some(verdict) = parse_verdict(statement) {
            return self.add(verdict);
        }
        let Some((name, body)) = tagged(statement) else {
            return self.add_text(statement.as_str().unwrap_or_default());
        };
        match name {
            "match" => {
                let operator = body["op"].as_str().unwrap_or("==");
                self.conditions
                    .extend(parse_match(&body["left"], operator, &body["right"]));
            }
            "vmap" => self.add_verdict_map(body),
            "mangle" => self.add_assignment(&body["key"], &body["value"]),
            "snat" => {
                let is_ipv4 = body["family"].as_str().and_then(matches::is_ipv4);
                self.conditions
                    .extend(is_ipv4.map(Test::IsIpv4).map(Condition::from));
                for (conditions, address) in self.cases(&body["addr"]) {
                    let target = address.as_str().filter(|_| body["port"].is_null());
                    self.rules.extend(values::snat_rules(&conditions, target));
                }
            }
            "synproxy" => self.add(Effect::Change(RuleKind::Synproxy)),
            "xt" => self.add_extension(body),
            "counter" | "log" | "notrack" | "ct helper" => {}
            // A statement such as `limit` can end the rule.
            _ => self.conditions.push(Test::Unknown.into()),
        }
    }

    fn add(&mut self, effect: Effect) {
        self.rules.push(rule(&self.conditions, effect));
    }

    fn add_doubtful(&mut self, effect: Effect) {
        let mut rule = rule(&self.conditions, effect);
        rule.conditions.push(Test::Unknown.into());
        self.rules.push(rule);
    }

    /// Adds a statement for which this `nft` has no JSON, such as a chain without a name.
    fn add_text(&mut self, text: &str) {
        self.conditions.push(Test::Unknown.into());
        for word in text.split_whitespace() {
            match word {
                "skuid" | "skgid" | "cgroup" | "cgroupv2" => {
                    self.conditions.push(Test::Owner.into())
                }
                "drop" | "reject" => self.add(Effect::Drop),
                "snat" | "mark" | "maxseg" | "synproxy" => {
                    self.add(Effect::Change(RuleKind::Unknown))
                }
                "accept" | "masquerade" | "goto" => self.add(Effect::Accept),
                _ => {}
            }
        }
    }

    /// Adds a match or a target of iptables. `nft` prints at most its name.
    fn add_extension(&mut self, extension: &Value) {
        let name = extension["name"].as_str().unwrap_or_default();
        let effect = match extension["type"].as_str() {
            Some("match") if name == "comment" => None,
            Some("match") if matches!(name, "owner" | "cgroup") => {
                self.conditions.push(Test::Owner.into());
                None
            }
            Some("target") => values::target_effect(name),
            kind => {
                self.conditions.push(Test::Unknown.into());
                kind.is_none().then_some(Effect::Change(RuleKind::Unknown))
            }
        };
        match effect {
            Some(Effect::Change(_) | Effect::Mark(_)) if self.is_read_by_iptables => {}
            Some(change @ (Effect::Change(_) | Effect::Mark(_))) => self.add_doubtful(change),
            Some(verdict) => self.add(verdict),
            None => {}
        }
    }

    fn add_verdict_map(&mut self, map: &Value) {
        let named = map["data"].as_str().and_then(|name| self.maps.get(name));
        for (conditions, verdict) in self.map_cases(map) {
            let verdicts = named
                .into_iter()
                .flatten()
                .cloned()
                .chain(parse_verdict(verdict));
            self.rules
                .extend(verdicts.map(|verdict| rule(&conditions, verdict)));
        }
    }

    fn add_assignment(&mut self, key: &Value, value: &Value) {
        for (conditions, value) in self.cases(value) {
            // A mark that is only cleared or copied comes from another rule.
            let bits = value_without_mark(value).map_or(u32::MAX, |bits| bits as u32);
            let sets_mark = matches::is_mark(key) && bits != 0;
            // `lb` clamps the MSS to the path's MTU itself.
            let sets_mss = matches::is_mss(key) && value.get("rt").is_none();
            if sets_mark {
                self.rules.push(rule(&conditions, Effect::Mark(bits)));
            } else if sets_mss {
                self.rules
                    .push(rule(&conditions, Effect::Change(RuleKind::Mss)));
            }
        }
    }

    /// Returns each value that an expression can have, with all conditions for it.
    fn cases<'v>(&self, expression: &'v Value) -> Vec<(Vec<Condition>, &'v Value)> {
        match expression.get("map") {
            Some(map) => self.map_cases(map),
            None => vec![(self.conditions.clone(), expression)],
        }
    }

    fn map_cases<'v>(&self, map: &'v Value) -> Vec<(Vec<Condition>, &'v Value)> {
        let case = |key, value| {
            let mut conditions = self.conditions.clone();
            conditions.extend(parse_match(&map["key"], "==", key));
            (conditions, value)
        };
        let data = &map["data"];
        match data["set"].as_array() {
            Some(pairs) => pairs.iter().map(|pair| case(&pair[0], &pair[1])).collect(),
            None => vec![case(data, data)],
        }
    }
}

fn parse_verdict(statement: &Value) -> Option<Effect> {
    let (name, body) = tagged(statement)?;
    let target = || body["target"].as_str().map(str::to_owned);
    Some(match name {
        "accept" | "masquerade" | "dnat" | "redirect" | "queue" => Effect::Accept,
        "drop" | "reject" => Effect::Drop,
        "return" => Effect::Return,
        "jump" => Effect::Jump(target()?),
        "goto" => Effect::Goto(target()?),
        _ => return None,
    })
}
