//! SOCKET_CELLS, mapped into memory. This array stores the entries of most steered sockets. Entries
//! that do not fit into their cell overflow into the hash map SOCKETS.

use std::io;
use std::path::Path;
use std::ptr::NonNull;

use aya::EbpfError;
use aya::maps::{MapData, MapType};
use aya_obj::generated::BPF_F_MMAPABLE;
use lb_common::base::mapped::Mapped;
use lb_common::tables::socket::{SocketCookie, SteeredSocket};
use lb_common::tables::socket_cells::{CELLS, SocketCell};

use crate::load::OpenError;
use crate::tables::Family;

/// The cells of one address family.
pub(super) struct Cells<A>(Mapped<SocketCell<A>>);

impl<A: Family> Cells<A> {
    pub(super) fn of(map: &MapData) -> io::Result<Self> {
        Mapped::of(map).map(Self)
    }

    fn cells(&self) -> impl Iterator<Item = NonNull<SocketCell<A>>> {
        (0..self.0.count()).filter_map(|index| self.0.get(index))
    }

    /// Returns all entries.
    pub(super) fn entries(&self) -> impl Iterator<Item = (SocketCookie, SteeredSocket<A>)> {
        // SAFETY: the cell exists as long as the mapping.
        self.cells()
            .filter_map(|cell| unsafe { SocketCell::entry(cell.as_ptr()) })
    }

    /// Returns true if entries may have overflowed into SOCKETS.
    pub(super) fn has_overflow(&self) -> bool {
        // SAFETY: the cell exists as long as the mapping.
        self.cells()
            .any(|cell| unsafe { SocketCell::has_overflow(cell.as_ptr()) })
    }

    fn add_unknown_overflow(&self) {
        for cell in self.cells() {
            // SAFETY: the cell exists as long as the mapping.
            unsafe { SocketCell::add_unknown_overflow(cell.as_ptr()) };
        }
    }
}

/// Creates and pins SOCKET_CELLS if an older release only left SOCKETS. The new cells have not
/// counted the existing entries in SOCKETS, so each cell is marked as having an unknown number of
/// overflow entries.
pub(super) fn create_for_existing_sockets<A: Family>(pins: &Path) -> Result<(), OpenError> {
    let pin = pins.join(A::SOCKET_CELLS);
    if pin.exists() || !pins.join(A::SOCKETS).exists() {
        return Ok(());
    }
    let map = aya_obj::Map::new_from_params(
        MapType::Array as u32,
        size_of::<u32>() as u32,
        size_of::<SocketCell<A>>() as u32,
        CELLS,
        BPF_F_MMAPABLE,
    );
    let map = MapData::create(map, A::SOCKET_CELLS, None).map_err(EbpfError::from)?;
    let cells = Cells::<A>::of(&map).map_err(OpenError::SocketCells)?;
    cells.add_unknown_overflow();
    map.pin(&pin)
        .map_err(|source| OpenError::Pin { path: pin, source })
}
