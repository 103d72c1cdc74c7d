//! Tests whether the host's firewall admits TCP on `lo`. If it only allows the ports of the services,
//! a client that the hook in `connect()` sends to the proxy's own port would time out.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;

use lb_api::{Concern, Urgency};
use lb_config::Config;

use super::sockets;

/// A new test starts at one in so many polls. A firewall may log each packet that it drops.
const POLLS_PER_TEST: u32 = 10;

/// Connects to a port of its own at a loopback address, from time to time.
pub(super) struct LoopbackTest {
    address: IpAddr,
    /// The two ends of a handshake that has not ended at once.
    pending: Option<(TcpListener, OwnedFd)>,
    polls: u32,
    /// The result of the last test.
    is_admitted: Option<bool>,
}

impl LoopbackTest {
    /// Starts the first test, in the address family of `listener`.
    pub(super) fn start(listener: SocketAddr) -> Self {
        let mut test = Self {
            address: match listener {
                SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
            },
            pending: None,
            polls: 0,
            is_admitted: None,
        };
        test.connect();
        test
    }

    /// Must be called about once a second.
    pub(super) fn poll(&mut self) {
        if let Some((_listener, client)) = self.pending.take() {
            self.is_admitted = Some(is_connected(&client));
        }
        self.polls = (self.polls + 1) % POLLS_PER_TEST;
        if self.polls == 0 {
            self.connect();
        }
    }

    fn connect(&mut self) {
        // A lack of descriptors or ports says nothing about the firewall.
        let Ok(listener) = TcpListener::bind((self.address, 0)) else {
            return;
        };
        let port = listener.local_addr();
        let Ok(client) = port.and_then(|port| sockets::start_connect(port, false)) else {
            return;
        };
        // On `lo`, the kernel normally finishes the handshake within `connect()`.
        match is_connected(&client) {
            true => self.is_admitted = Some(true),
            false => self.pending = Some((listener, client)),
        }
    }

    /// Returns true if the last test has passed.
    pub(super) fn has_passed(&self) -> bool {
        self.is_admitted == Some(true)
    }

    /// Returns a message if the last test has failed, and a service has this address family.
    pub(super) fn concern(&self, config: &Config) -> Option<Concern> {
        let mut services = config.listening_services();
        let is_used = services.any(|it| it.listen.is_ipv4() == self.address.is_ipv4());
        (is_used && self.is_admitted == Some(false)).then(|| Concern {
            // The host may have no local clients.
            urgency: Urgency::Note,
            what: format!(
                "The host's firewall blocks connections to {}, so programs on this host \
                 cannot use the proxy of lb, and do not wait for the next leader.",
                self.address
            ),
            mend: "Allow all TCP ports on the interface lo.".to_owned(),
            manual: "reference/local-clients.md#local-clients-in-the-proxy".to_owned(),
        })
    }
}

fn is_connected(client: &OwnedFd) -> bool {
    rustix::net::getpeername(client).is_ok()
}
