//! `allow` and `deny`: which clients may connect to a service.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::LazyLock;

use ipnet::IpNet;
use serde::{Serialize, Serializer};

use super::Access;

/// The networks that the internet does not route: RFC 1918, RFC 6598, RFC 4193, link-local and loopback.
pub(crate) static PRIVATE_NETWORKS: LazyLock<[IpNet; 9]> = LazyLock::new(|| {
    let networks = [
        "10.0.0.0/8",
        "172.16.0.0/12",
        "192.168.0.0/16",
        "100.64.0.0/10",
        "169.254.0.0/16",
        "127.0.0.0/8",
        "fc00::/7",
        "fe80::/10",
        "::1/128",
    ];
    networks.map(|network| network.parse().expect("the prefix is valid"))
});

/// The access rules of a service.
#[derive(Clone, Debug, Default, Eq)]
pub struct AccessRules {
    /// The longest matching prefix decides. All prefixes have the address family of the service.
    pub prefixes: BTreeMap<IpNet, Access>,
    /// True if a client without a matching prefix must be one of `Config::private_clients`.
    pub allows_private: bool,
    /// True if the file has no `allow`, and the addresses of the servers decide `allows_private`.
    pub is_default: bool,
}

/// A file that states the default has the same rules.
impl PartialEq for AccessRules {
    fn eq(&self, other: &Self) -> bool {
        self.allows_private == other.allows_private
            && self.explicit_prefixes() == other.explicit_prefixes()
    }
}

impl AccessRules {
    /// The word in `allow` for the private networks, and the addresses of the host and its services.
    pub const PRIVATE: &str = "private";

    /// The word in `allow` for all clients.
    pub const ALL: &str = "all";

    /// Returns true if the address is in a private network.
    pub fn is_private(address: IpAddr) -> bool {
        let address = address.to_canonical();
        PRIVATE_NETWORKS.iter().any(|it| it.contains(&address))
    }

    /// Returns the access of clients that match no rule: denied if any rule allows clients, else
    /// allowed. `None` if there are no rules.
    pub fn default_access(&self) -> Option<Access> {
        if self.allows_private || self.prefixes.values().any(|&it| it == Access::Allow) {
            return Some(Access::Deny);
        }
        (!self.prefixes.is_empty()).then_some(Access::Allow)
    }

    /// Returns the prefixes for a file that states `allow = "private"`. A wider denial beats the default,
    /// but not that word, so such a file must name the private networks in it.
    fn explicit_prefixes(&self) -> Cow<'_, BTreeMap<IpNet, Access>> {
        let mut prefixes = Cow::Borrowed(&self.prefixes);
        if self.is_default && self.allows_private {
            for network in *PRIVATE_NETWORKS {
                if self.prefixes.keys().any(|it| it.contains(&network)) {
                    prefixes.to_mut().insert(network, Access::Deny);
                }
            }
        }
        prefixes
    }
}

impl Serialize for AccessRules {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let word = match self.default_access() {
            Some(Access::Deny) => self.allows_private.then_some(Self::PRIVATE),
            // Without a value in `allow`, its default would apply.
            Some(Access::Allow) | None => Some(Self::ALL),
        };
        let prefixes = self.explicit_prefixes();
        let list = |wanted: Access| {
            let word = word.filter(|_| wanted == Access::Allow);
            let prefixes = prefixes.iter().filter(|(_, it)| **it == wanted);
            let prefixes = prefixes.map(|(prefix, _)| prefix.to_string());
            Vec::from_iter(word.map(str::to_owned).into_iter().chain(prefixes))
        };
        out.collect_map([Access::Allow, Access::Deny].map(|access| (access, list(access))))
    }
}
