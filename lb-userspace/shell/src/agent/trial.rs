//! The configuration of `lb try`: the same checks and decisions, but nothing that other programs on
//! the host could notice.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use lb_config::{Config, Firewall, Hook, LocalClients, OnStop, ServiceName};
use parking_lot::Mutex;

/// The ports of a trial. They stay the same if the configuration is read again.
#[derive(Debug, Default)]
pub struct Trial(Mutex<BTreeMap<ServiceName, Listener>>);

#[derive(Debug)]
struct Listener {
    configured: SocketAddr,
    actual: SocketAddr,
    is_sticky: bool,
}

impl Trial {
    /// Returns where the file lets a service listen.
    pub fn configured_listener(&self, service: &ServiceName) -> Option<SocketAddr> {
        self.0
            .lock()
            .get(service)
            .map(|listener| listener.configured)
    }

    /// Returns true if a service stays with its one server after a preferred one has returned.
    pub fn is_sticky(&self, service: &ServiceName) -> bool {
        self.0.lock().get(service).is_some_and(|it| it.is_sticky)
    }

    /// Moves the services to the proxy on free ports of loopback, and turns off all else that needs
    /// privileges, a port or a file.
    pub(super) fn isolate(&self, config: &mut Config) {
        let mut listeners = self.0.lock();
        let mut avoided: BTreeSet<u16> = config
            .services
            .values()
            .map(|it| it.listen.port())
            .collect();
        for service in config.services.values_mut() {
            let entry = listeners.entry(service.name.clone());
            service.listen = entry
                .or_insert_with(|| Listener {
                    configured: service.listen,
                    actual: free_port(&mut avoided),
                    is_sticky: service.algorithm == lb_config::Algorithm::First
                        && !service.failback,
                })
                .actual;
            (service.mode, service.is_wildcard) = (service.mode.without_kernel(), false);
            // These name the real clients.
            service.rules = lb_config::AccessRules::default();
            service.accept_proxy.clear();
        }
        config.interfaces.clear();
        (config.hook, config.cgroup, config.on_stop) =
            (Hook::None, LocalClients::None, OnStop::Detach);
        (config.firewall, config.peers, config.web.listen) = (Firewall::Bypass, None, None);
        (config.snat, config.log, config.haproxy_socket) = Default::default();
    }
}

/// Returns a free port of loopback, and adds it to the `avoided` ones. If there is none, the start of
/// the proxy reports that.
fn free_port(avoided: &mut BTreeSet<u16>) -> SocketAddr {
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let mut candidates =
        (0..1000).map_while(|_| TcpListener::bind(any).and_then(|it| it.local_addr()).ok());
    candidates
        .find(|address| avoided.insert(address.port()))
        .unwrap_or(any)
}
