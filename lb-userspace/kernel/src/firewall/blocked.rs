//! The message about clients that the host has blocked.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::{Concern, Urgency};
use lb_common::tables::firewall::Detour;
use lb_host::network::nics::Nics;
use parking_lot::Mutex;
use tracing::warn;

use super::Detours;

/// How long the message stays after the last blocked SYN, and the pause between two log lines.
const MESSAGE_TIME: Duration = Duration::from_secs(600);

/// Any stranger can cause this advice, so it must name the price.
const BYPASS: &str = "Or set `firewall = \"bypass\"` and restart lb, which then also serves the clients \
                      that the firewall blocks.";

/// The connections that the host has blocked.
#[derive(Clone, Debug, Default)]
pub struct BlockedClients(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    last: Option<Blocked>,
    /// The first connection since the last call of [`BlockedClients::log`].
    new: Option<Blocked>,
    /// The connection for the next call. By then, the proxy has accepted a SYN that was only late.
    due: Option<Blocked>,
    /// When each cause was last logged for a service.
    logged: BTreeMap<(SocketAddr, bool), Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Blocked {
    time: Instant,
    client: SocketAddr,
    listen: SocketAddr,
    /// True if the host did not have the service's address at that time.
    lacked_address: bool,
}

impl BlockedClients {
    /// Stores a blocked connection.
    pub(crate) fn add(&self, client: SocketAddr, listen: SocketAddr) {
        let bound = UdpSocket::bind((listen.ip(), 0));
        let error = bound.err().map(|error| error.kind());
        let blocked = Blocked {
            time: Instant::now(),
            client,
            listen,
            lacked_address: error == Some(io::ErrorKind::AddrNotAvailable),
        };
        let mut state = self.0.lock();
        state.last = Some(blocked);
        if !state.logged.contains_key(&blocked.cause()) {
            state.new.get_or_insert(blocked);
        }
    }

    /// Logs a blocked connection, unless its service has had such a line recently. Must be called once a
    /// second.
    pub fn log(&self, nics: &Nics, detours: Option<&Detours>) {
        let mut state = self.0.lock();
        state.logged.retain(|_, time| time.elapsed() < MESSAGE_TIME);
        let new = state.new.take();
        if let Some(due) = std::mem::replace(&mut state.due, new)
            && !state.logged.contains_key(&due.cause())
            && let Some(Concern { what, mend, .. }) = due.describe(nics, detours)
        {
            state.logged.insert(due.cause(), Instant::now());
            warn!("{what} {mend}");
        }
    }

    /// Returns a message if a client was blocked recently.
    pub fn concern(&self, nics: &Nics, detours: Option<&Detours>) -> Option<Concern> {
        let last = self.0.lock().last;
        let last = last.filter(|last| last.time.elapsed() < MESSAGE_TIME)?;
        last.describe(nics, detours)
    }
}

impl Blocked {
    const fn cause(&self) -> (SocketAddr, bool) {
        (self.listen, self.lacked_address)
    }

    /// Returns the cause and its fixes, or `None` if the client has been served after all.
    fn describe(&self, nics: &Nics, detours: Option<&Detours>) -> Option<Concern> {
        let Self { client, listen, .. } = *self;
        // The kernel program cannot tell a SYN that is blocked from one that is only late.
        let is_served = |it: &Detours| {
            it.of(client, listen)
                .is_some_and(|detour| detour == Detour::DELAYED || it.has_served(detour))
        };
        if detours.is_some_and(is_served) {
            return None;
        }
        let (client, address, port) = (client.ip(), listen.ip(), listen.port());
        let (what, mend) = match nics.has_address(address) {
            // The SYN came just before its VIP, as in a takeover.
            true if self.lacked_address => return None,
            true => (
                format!(
                    "The host's firewall, rp_filter or a null route has blocked a connection from \
                     {client} to {listen}."
                ),
                format!(
                    "If this is one of your clients, allow TCP port {port} for its address, and \
                     remove DNAT rules for that port. {BYPASS}"
                ),
            ),
            false => (
                format!(
                    "The host has not accepted a connection from {client} to {listen}, which is no \
                     address of its interfaces."
                ),
                format!(
                    "If this balancer should serve {address}, add the address or a local route, \
                     and allow TCP port {port} in the firewall. {BYPASS}"
                ),
            ),
        };
        // Blocking strangers is the firewall's job, so this is no warning.
        let urgency = Urgency::Note;
        Some(Concern {
            urgency,
            what,
            mend,
            manual: "guides/firewall.md#allow-your-clients".to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use lb_host::network::nics::Nic;

    use super::*;

    #[test]
    fn the_firewall_is_not_blamed_for_a_syn_that_came_before_its_vip() {
        let message = |address: [u8; 4]| {
            let address = IpAddr::from(address);
            let blocked = BlockedClients::default();
            blocked.add(([192, 0, 2, 1], 40_000).into(), (address, 5000).into());
            let nic = Nic {
                addresses: vec![address.into()],
                ..Nic::default()
            };
            blocked.concern(&Nics([(1, nic)].into()), None)
        };
        assert!(message([127, 0, 0, 1]).is_some());
        // With `ip_nonlocal_bind`, a host seems to have every address.
        let vip = [198, 51, 100, 77];
        let has_vip = UdpSocket::bind((IpAddr::from(vip), 0)).is_ok();
        assert_eq!(message(vip).is_some(), has_vip);
    }
}
