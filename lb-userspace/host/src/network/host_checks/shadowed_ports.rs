//! Finds other programs that listen on the port of a service. If the firewall is bypassed, the kernel
//! program binds no port, and takes their clients.

use std::net::{IpAddr, SocketAddr};

use lb_api::{Concern, Urgency};
use lb_config::{Config, Firewall, Mode};

use super::Settings;
use crate::network::nics::Nics;
use crate::network::sock_diag::{DiagSocket, IPPROTO_TCP};

/// Returns a message for the first service that takes the clients of another program.
pub(super) fn check(nics: &Nics, settings: &Settings) -> Option<Concern> {
    if settings.firewall == Firewall::Obey {
        return None;
    }
    let is_local = |address: &&SocketAddr| nics.has_address(address.ip());
    let sockets = DiagSocket::open().ok()?.listeners(IPPROTO_TCP).ok()?;
    let listen = settings.listeners.iter().filter(is_local).find(|listen| {
        let has_port = |other: &&SocketAddr| other.port() == listen.port();
        // A server on this host often listens on all addresses, and expects its clients through lb.
        let is_server = settings
            .servers
            .iter()
            .filter(is_local)
            .any(|it| has_port(&it));
        let mut addresses = sockets.iter().filter(has_port).map(SocketAddr::ip);
        !is_server && addresses.any(|bound| receives(bound, listen.ip()))
    })?;
    let port = listen.port();
    Some(Concern {
        urgency: Urgency::Soon,
        what: format!("Another program listens on {listen}, but its clients go to lb."),
        mend: format!("`ss -ltnp sport = {port}` names it. Stop it, or choose another port."),
        manual: "guides/firewall.md#bypass-the-firewall".to_owned(),
    })
}

/// Returns a message if another program has the port of a service that needs a listener. The running
/// agent has the listeners at `own`.
pub(super) fn predict_conflict(config: &Config, own: &[SocketAddr]) -> Option<Concern> {
    let sockets = DiagSocket::open().ok()?.listeners(IPPROTO_TCP).ok()?;
    let services = config.services.values();
    let services =
        services.filter(|it| it.mode.is_proxy() || config.obeys_firewall() && it.mode == Mode::Nat);
    let listen = services.map(|service| service.listen).find(|listen| {
        let mut others = sockets.iter().filter(|other| other.port() == listen.port());
        own.iter().all(|own| own.port() != listen.port())
            && others
                .any(|other| receives(other.ip(), listen.ip()) || receives(listen.ip(), other.ip()))
    })?;
    let port = listen.port();
    Some(Concern {
        urgency: Urgency::Soon,
        what: format!("lb cannot start while another program listens on {listen}."),
        mend: format!("`ss -ltnp sport = {port}` names it. Stop it first, or choose another port."),
        manual: "guides/troubleshooting.md#agent".to_owned(),
    })
}

/// Returns true if a socket that is bound to `bound` gets the connections to `address`.
fn receives(bound: IpAddr, address: IpAddr) -> bool {
    bound == address || bound.is_unspecified() && (bound.is_ipv6() || address.is_ipv4())
}
