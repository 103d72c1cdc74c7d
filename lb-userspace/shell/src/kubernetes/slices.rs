//! The EndpointSlices of one Service (`discovery.k8s.io/v1`), and the pods in them.
//!
//! The API writes `null` for an empty list, so all lists are optional.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use lb_config::{Pod, is_valid_name};
use serde::Deserialize;

use super::client::ApiError;

/// The answer to a list request.
#[derive(Debug, Deserialize)]
pub(super) struct List {
    metadata: Metadata,
    items: Option<Vec<Slice>>,
}

/// A line of a watch.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", content = "object", rename_all = "UPPERCASE")]
pub(super) enum Event {
    Added(Slice),
    Modified(Slice),
    Deleted(Slice),
    /// Only has a newer version, so that the next watch does not begin too far in the past.
    Bookmark(Slice),
    Error(ApiError),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    #[serde(default)]
    name: String,
    resource_version: String,
}

/// A part of the endpoints of a Service, with one address family and the same ports.
#[derive(Debug, Deserialize)]
pub(super) struct Slice {
    metadata: Metadata,
    endpoints: Option<Vec<Endpoint>>,
    ports: Option<Vec<Port>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Endpoint {
    addresses: Vec<String>,
    #[serde(default)]
    conditions: Conditions,
    hostname: Option<String>,
    target_ref: Option<Target>,
}

#[derive(Debug, Default, Deserialize)]
struct Conditions {
    ready: Option<bool>,
    terminating: Option<bool>,
}

#[derive(Debug, Deserialize)]
struct Target {
    name: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Port {
    name: Option<String>,
    port: Option<u16>,
    protocol: Option<String>,
}

impl Slice {
    fn into_pods(self) -> Vec<Pod> {
        let ports = self.ports.into_iter().flatten();
        let ports = ports.filter(|port| port.protocol.as_ref().is_none_or(|name| name == "TCP"));
        let ports = ports.filter_map(|port| Some((port.name.unwrap_or_default(), port.port?)));
        let ports: BTreeMap<String, u16> = ports.collect();
        let pods = self.endpoints.into_iter().flatten().filter_map(|endpoint| {
            // Like kube-proxy, use the first address, and ignore the deprecated type FQDN.
            let ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
            // An endpoint that was written by hand has no pod.
            let names = [
                endpoint.target_ref.and_then(|target| target.name),
                endpoint.hostname,
            ];
            let name = names.into_iter().flatten().find(|name| is_valid_name(name));
            Some(Pod {
                name: name
                    .unwrap_or_else(|| ip.to_string().replace(':', "-"))
                    .into(),
                ip,
                ports: ports.clone(),
                is_ready: endpoint.conditions.ready.unwrap_or(true),
                is_terminating: endpoint.conditions.terminating.unwrap_or(false),
            })
        });
        pods.collect()
    }
}

/// All slices of a Service at one version.
#[derive(Debug)]
pub(super) struct Slices {
    /// The version from which a watch continues. Its text has no meaning for clients.
    pub(super) version: String,
    by_name: BTreeMap<String, Vec<Pod>>,
}

impl From<List> for Slices {
    fn from(list: List) -> Self {
        let slices = list.items.into_iter().flatten();
        let slices = slices.map(|slice| (slice.metadata.name.clone(), slice.into_pods()));
        Self {
            version: list.metadata.resource_version,
            by_name: slices.collect(),
        }
    }
}

impl Slices {
    /// Applies an event.
    ///
    /// # Errors
    /// The event is an error, which ends the watch.
    pub(super) fn apply(&mut self, event: Event) -> Result<(), ApiError> {
        self.version = match event {
            Event::Added(slice) | Event::Modified(slice) => {
                let version = slice.metadata.resource_version.clone();
                self.by_name
                    .insert(slice.metadata.name.clone(), slice.into_pods());
                version
            }
            Event::Deleted(slice) => {
                self.by_name.remove(&slice.metadata.name);
                slice.metadata.resource_version
            }
            Event::Bookmark(slice) => slice.metadata.resource_version,
            Event::Error(error) => return Err(error),
        };
        Ok(())
    }

    /// Returns true if there is no slice. A Service with a selector has one even without pods.
    pub(super) fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Returns the pods, ordered by name. A pod that moves to another slice is in both for a moment.
    pub(super) fn pods(&self) -> Vec<Pod> {
        let pods: BTreeSet<&Pod> = self.by_name.values().flatten().collect();
        pods.into_iter().cloned().collect()
    }
}
