//! Asks a server which networks it admits. Behind `lb`, it only sees the balancer's address, so the
//! services have to apply that list.

use ipnet::IpNet;
use serde_json::Value as Json;

use super::Contact;

/// Returns the networks, of which there are none if the server admits all clients. `None` if the system
/// has such a list, but the server does not show it.
pub(super) async fn ask(contact: &Contact) -> Option<Vec<IpNet>> {
    let Some(list) = &contact.approach.system.init.client_list else {
        return Some(Vec::new());
    };
    let inspector = contact.approach.inspector(&contact.server).ok()?;
    let page = inspector.page(&list.path).await.ok()?;
    let page: Json = serde_json::from_slice(&page.body).ok()?;
    let entries = page
        .pointer(&list.pointer)?
        .as_array()
        .into_iter()
        .flatten();
    entries.map(|entry| entry.as_str()?.parse().ok()).collect()
}
