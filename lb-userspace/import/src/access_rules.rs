//! Converts access rules of nginx and HAProxy, where the first match decides, to those of `lb`,
//! where the longest matching prefix decides.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::iter;
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// The access rules, in the order of the file.
#[derive(Clone, Debug, Default)]
pub(super) struct OrderedRules {
    /// The prefixes, and whether they are allowed. No prefix is inside an earlier one. So if two
    /// prefixes overlap, the earlier prefix is the longer one.
    prefixes: Vec<(IpNet, bool)>,
    /// The same prefixes, for lookups.
    by_prefix: HashMap<IpNet, bool>,
    /// Whether all other clients are allowed. `None` if no rule matches all clients.
    default: Option<bool>,
}

impl OrderedRules {
    /// Adds a rule. A `prefix` of `None` matches all clients. Returns false if the rule has no
    /// effect, because an earlier rule already matches all of its clients.
    pub(super) fn add(&mut self, prefix: Option<IpNet>, is_allowed: bool) -> bool {
        let has_effect =
            self.default.is_none() && prefix.is_none_or(|prefix| self.find(prefix).is_none());
        match prefix {
            _ if !has_effect => {}
            Some(prefix) => {
                self.prefixes.push((prefix, is_allowed));
                self.by_prefix.insert(prefix, is_allowed);
            }
            None => self.default = Some(is_allowed),
        }
        has_effect
    }

    /// Adds a rule for each prefix.
    pub(super) fn add_all(&mut self, prefixes: Vec<IpNet>, is_allowed: bool) {
        for prefix in prefixes {
            self.add(Some(prefix), is_allowed);
        }
    }

    /// Returns rules that allow a client if both `self` and `other` allow the client.
    pub(super) fn intersect(self, other: Self) -> Self {
        let allows = |prefix| self.allows(prefix) && other.allows(prefix);
        let mut prefixes = [&self.prefixes[..], &other.prefixes].concat();
        // The first match decides, so a prefix must come before the prefixes that contain it.
        prefixes.sort_by_key(|(prefix, _)| Reverse(prefix.prefix_len()));
        let mut rules = Self::default();
        for (prefix, _) in prefixes {
            // Without a rule of its own, a prefix gets the result of the rules that contain it.
            // These are the rules that match its `supernet`: the prefix that is one bit shorter.
            if allows(Some(prefix)) != allows(prefix.supernet()) {
                rules.add(Some(prefix), allows(Some(prefix)));
            }
        }
        rules.add(None, allows(None));
        rules
    }

    /// Returns true if the first rule that matches all of `prefix` allows it, or if no rule
    /// matches. A `prefix` of `None` means all clients.
    fn allows(&self, prefix: Option<IpNet>) -> bool {
        let first = prefix.and_then(|prefix| self.find(prefix));
        first.unwrap_or(self.default != Some(false))
    }

    /// Returns the result of the first rule with a prefix that matches all of `prefix`.
    fn find(&self, prefix: IpNet) -> Option<bool> {
        enclosing(prefix).find_map(|outer| self.by_prefix.get(&outer).copied())
    }

    /// Returns the number of prefixes.
    pub(super) fn prefix_count(&self) -> usize {
        self.prefixes.len()
    }

    /// Returns the lists `allow` and `deny` for an IPv4 service, or for an IPv6 service if `ipv4`
    /// is false.
    pub(super) fn to_allow_and_deny(&self, ipv4: bool) -> (Vec<IpNet>, Vec<IpNet>) {
        let prefixes_with = |allowed: bool| -> Vec<IpNet> {
            let has_family = |prefix: &IpNet| prefix.network().is_ipv4() == ipv4;
            let prefixes = self.prefixes.iter();
            let prefixes = prefixes
                .filter(|(prefix, is_allowed)| has_family(prefix) && *is_allowed == allowed);
            prefixes.map(|(prefix, _)| *prefix).collect()
        };
        let all_clients: IpNet = match ipv4 {
            true => Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 0).into(),
            false => Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let (mut allow, mut deny) = (prefixes_with(true), prefixes_with(false));
        match self.default {
            // All clients are denied, but an empty `allow` would allow them.
            Some(false) if allow.is_empty() => deny = vec![all_clients],
            // An allow list denies all other clients by itself.
            Some(false) => {}
            // From here on, other clients are allowed. Without `deny`, all clients are.
            _ if deny.is_empty() => allow.clear(),
            _ if allow.is_empty() => {}
            // `allow` has exceptions from `deny`, and must not deny the other clients.
            _ => allow.push(all_clients),
        }
        (allow, deny)
    }
}

/// Returns `prefix` and all prefixes that contain it, the longest first.
pub(super) fn enclosing(prefix: IpNet) -> impl Iterator<Item = IpNet> {
    iter::successors(Some(prefix), IpNet::supernet)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses rules such as `+10.0.0.0/8 -all`, and returns both lists as text.
    fn lists(text: &str) -> (String, String) {
        let mut rules = OrderedRules::default();
        for word in text.split(' ') {
            let (action, prefix) = word.split_at(1);
            rules.add(prefix.parse().ok(), action == "+");
        }
        let (allow, deny) = rules.to_allow_and_deny(true);
        let to_text = |list: Vec<IpNet>| {
            let words: Vec<String> = list.iter().map(IpNet::to_string).collect();
            words.join(" ")
        };
        (to_text(allow), to_text(deny))
    }

    #[test]
    fn longest_prefix_rules_match_first_match_rules() {
        for (rules, allow, deny) in [
            ("+10.0.0.0/8 -all", "10.0.0.0/8", ""),
            ("-10.1.0.0/16 +10.0.0.0/8 -all", "10.0.0.0/8", "10.1.0.0/16"),
            // The second rule never matches.
            ("+10.0.0.0/8 -10.1.0.0/16 -all", "10.0.0.0/8", ""),
            ("-10.0.0.0/8", "", "10.0.0.0/8"),
            (
                "+10.0.0.1/32 -10.0.0.0/8",
                "10.0.0.1/32 0.0.0.0/0",
                "10.0.0.0/8",
            ),
            ("+10.0.0.1/32", "", ""),
            ("-all +10.0.0.0/8", "", "0.0.0.0/0"),
            ("-10.0.0.1/32 -all", "", "0.0.0.0/0"),
            ("+all -10.0.0.0/8", "", ""),
        ] {
            assert_eq!(lists(rules), (allow.to_owned(), deny.to_owned()), "{rules}");
        }
    }
}
