//! Reads which cluster and which server an answer comes from.

use lb_config::{Extractor, IdentityCheck, ParsedResponse};
use lb_engine::Identity;

use super::peer::Peer;

/// Maximum number of characters of a value. A host name with its port fits.
const LENGTH_MAX: usize = 300;

pub fn parse(peer: &Peer, check: &IdentityCheck, answer: &ParsedResponse<'_>) -> Identity {
    let text = |extractor: &Extractor| {
        Some(peer.escape(extractor.extract(answer)?.as_bytes(), LENGTH_MAX))
    };
    // With only one of its parts, a server would seem to belong to another cluster.
    let parts = check.cluster_name.iter().chain(&check.cluster);
    let parts: Option<Vec<String>> = parts.map(text).collect();
    Identity {
        cluster: parts
            .map(|parts| parts.join("/"))
            .filter(|cluster| !cluster.is_empty()),
        cluster_size: check
            .cluster_size
            .as_ref()
            .and_then(|size| size.extract(answer)?.parse().ok()),
        server: check.server.as_ref().and_then(text),
    }
}
