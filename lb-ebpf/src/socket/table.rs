//! The entries of steered sockets: most are in SOCKET_CELLS, the others in SOCKETS.
//!
//! SOCKET_CELLS is an array, which is much cheaper than a hash map. Its elements are called cells.
//! Many cookies select the same cell, and a cell has room for one entry, so the entries that find
//! their cell in use overflow into the hash map SOCKETS. Each cell counts its entries in SOCKETS:
//! while this count is 0, a socket that is not steered needs no lookup there.

use aya_ebpf::bindings::BPF_ANY;
use lb_common::tables::socket::{SocketCookie, SteeredSocket};
use lb_common::tables::socket_cells::{SocketCell, SocketLocation, index};
use lb_common::tables::{Inserted, Sockets};

use crate::tables::{AddressFamily, Maps, copy, inserted};

/// Returns the cell for this cookie. The index is always in range, but the kernel's verifier demands
/// a test of the result, so the callers treat `None` like a cell that is in use.
#[inline(always)]
fn cell<A: AddressFamily>(cookie: SocketCookie) -> Option<*mut SocketCell<A>> {
    A::MAPS.socket_cells.get_ptr_mut(index(cookie))
}

impl<A: AddressFamily> Sockets<A> for Maps {
    #[inline(always)]
    fn host_address(&self) -> Option<A> {
        let address = super::proxy::host::<A>()?.address;
        (address != A::default()).then_some(address)
    }

    #[inline(always)]
    fn socket(&self, cookie: SocketCookie) -> Option<SteeredSocket<A>> {
        // SAFETY: the element exists as long as the map.
        match cell::<A>(cookie).map(|cell| unsafe { SocketCell::find(cell, cookie) }) {
            Some(SocketLocation::Cell(steered)) => Some(steered),
            Some(SocketLocation::Nowhere) => None,
            Some(SocketLocation::Sockets) | None => copy(A::MAPS.sockets.get_ptr(&cookie)),
        }
    }

    #[inline(always)]
    fn insert_socket(&self, cookie: SocketCookie, steered: &SteeredSocket<A>) -> Inserted {
        let cell = cell::<A>(cookie);
        // SAFETY: the element exists as long as the map.
        if cell.is_some_and(|cell| unsafe { SocketCell::insert(cell, cookie, steered) }) {
            return Inserted::Yes;
        }
        let result = A::MAPS.sockets.insert(&cookie, steered, u64::from(BPF_ANY));
        if let (Ok(()), Some(cell)) = (result, cell) {
            // SAFETY: the element exists as long as the map.
            unsafe { SocketCell::increment_overflow(cell) };
        }
        inserted(result)
    }

    #[inline(always)]
    fn remove_socket(&self, cookie: SocketCookie) -> bool {
        let cell = cell::<A>(cookie);
        // SAFETY: the element exists as long as the map.
        if cell.is_some_and(|cell| unsafe { SocketCell::remove(cell, cookie) }) {
            return true;
        }
        let removed = A::MAPS.sockets.remove(&cookie).is_ok();
        if let (true, Some(cell)) = (removed, cell) {
            // SAFETY: the element exists as long as the map.
            unsafe { SocketCell::decrement_overflow(cell) };
        }
        removed
    }
}
