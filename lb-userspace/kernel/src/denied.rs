//! The message about clients that `allow` or `deny` has refused.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use lb_api::{Concern, Urgency};
use lb_config::Config;
use parking_lot::Mutex;

/// How long a client is named after its last refused connection.
const MESSAGE_TIME: Duration = Duration::from_secs(600);
/// How many clients are kept and named. With only one, a scanner would hide a client of the operator.
const CLIENTS_MAX: usize = 5;

/// The last clients that the rules of a service have refused in one data path, the oldest first.
#[derive(Debug, Default)]
pub struct LastDenial(Mutex<Vec<Denial>>);

/// A refused connection.
#[derive(Clone, Copy, Debug)]
pub struct Denial {
    time: Instant,
    client: IpAddr,
    listen: SocketAddr,
}

impl LastDenial {
    /// Stores a refused connection.
    pub fn set(&self, client: IpAddr, listen: SocketAddr) {
        let time = Instant::now();
        let mut denials = self.0.lock();
        denials.retain(|it| (it.client, it.listen) != (client, listen));
        if denials.len() == CLIENTS_MAX {
            denials.remove(0);
        }
        denials.push(Denial {
            time,
            client,
            listen,
        });
    }

    /// Returns the recent ones of the refused connections.
    pub fn get(&self) -> Vec<Denial> {
        let mut denials = self.0.lock().clone();
        denials.retain(|it| it.time.elapsed() < MESSAGE_TIME);
        denials
    }
}

/// Returns a message for each service of `config` that has one of these `denials`.
#[must_use]
pub fn describe(mut denials: Vec<Denial>, config: &Config) -> Vec<Concern> {
    denials.sort_by_key(|it| Reverse(it.time));
    let mut refused = BTreeMap::<_, (bool, Vec<_>)>::new();
    for denial in denials {
        let mut services = config.listening_services();
        if let Some(service) = services.find(|it| it.listen == denial.listen) {
            let (rules, client) = (&service.rules, denial.client);
            let has_rule = rules.prefixes.keys().any(|it| it.contains(&client));
            let (is_public, clients) = refused.entry(service.name.without_address()).or_default();
            *is_public |= rules.allows_private && !has_rule;
            if !clients.contains(&client) {
                clients.push(client);
            }
        }
    }
    let concerns = refused.into_iter().map(|(name, (is_public, clients))| {
        let clients = Vec::from_iter(clients.iter().map(ToString::to_string));
        let mut what = format!("The access rules of {name} have refused the client {}.", clients[0]);
        if clients.len() > 1 {
            what += &format!(" Before it, they have refused {}.", clients[1..].join(", "));
        }
        let fix = match is_public {
            // A network alone in `allow` would lock out the private clients.
            true => "Public clients need `allow`, also the probes of a cloud's balancer. For your own, write \
                     allow = [\"private\", \"NETWORK/LENGTH\"] in the service. With a URL, write --allow \
                     private,NETWORK.",
            false => "To admit a client, add its network to `allow` of the service, or remove it from \
                      `deny`. With a URL, add it to --allow.",
        };
        Concern {
            // Refusing strangers is the purpose of the rules, so this is no warning.
            urgency: Urgency::Note,
            what,
            mend: fix.to_owned(),
            manual: "guides/security.md#private-clients".to_owned(),
        }
    });
    concerns.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scanner_does_not_hide_a_probe_and_the_fix_keeps_the_private_clients() {
        let file = "pool.p.server = '10.0.0.1:80'
            service.s = { listen = '10.0.0.9:1', pool = 'p', allow = 'private', deny = '10.9.0.0/16' }";
        let config = Config::parse(file).unwrap();
        let last = LastDenial::default();
        let refuse = |client: [u8; 4]| {
            last.set(client.into(), config.services["s"].listen);
            describe(last.get(), &config).remove(0)
        };
        assert!(refuse([10, 9, 0, 1]).mend.contains("`deny`"));
        for scanner in 0..100 {
            refuse([198, 51, 100, 7]);
            let concern = refuse([203, 0, 113, scanner]);
            assert!(concern.what.contains("198.51.100.7"), "{}", concern.what);
            assert!(concern.mend.contains("allow = [\"private\", "));
        }
        assert_eq!(last.get().len(), CLIENTS_MAX);
    }
}
