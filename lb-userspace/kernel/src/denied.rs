//! The message about clients that `allow` or `deny` has refused.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use lb_api::{Concern, ServiceStatus, Urgency};
use parking_lot::Mutex;

/// How long the message stays after the last refused connection.
const MESSAGE_TIME: Duration = Duration::from_secs(600);

/// The last connection that the rules of a service have refused in one data path.
#[derive(Debug, Default)]
pub struct LastDenial(Mutex<Option<Denial>>);

/// A refused connection. A later one is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Denial {
    time: Instant,
    client: IpAddr,
    listen: SocketAddr,
}

impl LastDenial {
    /// Stores a refused connection.
    pub fn set(&self, client: IpAddr, listen: SocketAddr) {
        let time = Instant::now();
        *self.0.lock() = Some(Denial {
            time,
            client,
            listen,
        });
    }

    /// Returns the last refused connection, if it is recent.
    pub fn get(&self) -> Option<Denial> {
        self.0.lock().filter(|it| it.time.elapsed() < MESSAGE_TIME)
    }
}

impl Denial {
    /// Returns the message, unless the service is gone.
    #[must_use]
    pub fn concern(self, services: &[ServiceStatus]) -> Option<Concern> {
        let service = services.iter().find(|it| it.listen == self.listen)?;
        let (name, client) = (service.name.without_address(), self.client);
        Some(Concern {
            // Refusing strangers is the purpose of the rules, so this is no warning.
            urgency: Urgency::Note,
            what: format!("The access rules of {name} have refused the client {client}."),
            mend: "If this is one of your clients, add its network to `allow` of the service, or \
                   remove it from `deny`. With a URL, write --allow private,NETWORK."
                .to_owned(),
            manual: "guides/security.md#private-clients".to_owned(),
        })
    }
}
