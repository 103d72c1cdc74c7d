//! Writes the MTUs of the NICs into the map LINK_MTUS.

use std::collections::BTreeMap;

use aya::maps::{Array, MapData};
use lb_common::tables::link::LinkMtu;
use tracing::warn;

use crate::load::{Datapath, OpenError};

/// The map LINK_MTUS.
pub struct LinkMtus(Array<MapData, LinkMtu>);

impl LinkMtus {
    /// Opens the map.
    ///
    /// # Errors
    /// The map does not exist.
    pub fn open(datapath: &Datapath) -> Result<Self, OpenError> {
        datapath.reopen_typed_map("LINK_MTUS").map(Self)
    }

    /// Stores the MTUs of the NICs with these indexes. An error is only logged.
    pub fn update(&mut self, mtus: &BTreeMap<u32, LinkMtu>) {
        for (index, mtu) in elements(mtus) {
            if let Err(error) = self.0.set(index, &mtu, 0) {
                warn!(%error, "cannot store the MTU of an interface");
            }
        }
    }
}

/// Returns the elements of LINK_MTUS for these NICs.
fn elements(mtus: &BTreeMap<u32, LinkMtu>) -> BTreeMap<u32, LinkMtu> {
    let mut elements = BTreeMap::new();
    for (&ifindex, mtu) in mtus {
        let element = elements.entry(LinkMtu::index(ifindex)).or_insert(*mtu);
        element.link = element.link.min(mtu.link);
        element.narrowest_route = element.narrowest_route.min(mtu.narrowest_route);
    }
    elements
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nics_that_share_an_element_get_the_smaller_mtus() {
        let mtu = |link, narrowest_route| LinkMtu {
            link,
            narrowest_route,
        };
        let nics = [
            (2, mtu(9000, 1400)),
            (2 + LinkMtu::CAPACITY, mtu(1500, 1500)),
        ];
        assert_eq!(elements(&nics.into()), [(2, mtu(1500, 1400))].into());
    }
}
