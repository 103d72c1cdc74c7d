//! Edits the pinned tables of redirected IPv4 sockets, to simulate many other sockets or an older
//! release of `lb`.

use std::fs;
use std::path::Path;

use aya::maps::{Array, HashMap, Map, MapData};

/// An element of the array SOCKET_CELLS_V4: a socket cookie, the socket's entry, and the number of
/// sockets that overflowed from this cell into the hash map SOCKETS_V4.
type Cell = [u8; 32];
/// An entry of the hash map.
type Entry = [u8; 16];

fn open(pins: &Path, name: &str) -> Map {
    Map::from_map_data(MapData::from_pin(pins.join(name)).unwrap()).unwrap()
}

fn cells(pins: &Path) -> Array<MapData, Cell> {
    open(pins, "SOCKET_CELLS_V4").try_into().unwrap()
}

/// Marks every cell as used by a socket that does not exist.
pub fn fill_all_cells(pins: &Path) {
    let mut cells = cells(pins);
    let mut used_cell = Cell::default();
    used_cell[..8].copy_from_slice(&(u64::MAX - 1).to_ne_bytes());
    for index in 0..cells.len() {
        cells.set(index, &used_cell, 0).unwrap();
    }
}

/// Moves all sockets to the hash map and removes the cells, to imitate an older release that has no
/// cells.
pub fn remove_cells(pins: &Path) {
    let mut sockets = HashMap::<_, u64, Entry>::try_from(open(pins, "SOCKETS_V4")).unwrap();
    for cell in cells(pins).iter().map(Result::unwrap) {
        let (cookie, rest) = cell.split_first_chunk().unwrap();
        let (cookie, entry) = (u64::from_ne_bytes(*cookie), rest.first_chunk().unwrap());
        if cookie != 0 {
            sockets.insert(&cookie, entry, 0).unwrap();
        }
    }
    for name in ["SOCKET_CELLS_V4", "SOCKET_CELLS_V6"] {
        fs::remove_file(pins.join(name)).unwrap();
    }
}

/// Detaches a program from the cgroup, to imitate an older release that does not have this program.
pub fn detach_program(pins: &Path, name: &str) {
    let pins = fs::read_dir(pins).unwrap().flatten();
    let mut links = pins.filter(|pin| pin.file_name().to_string_lossy().contains(name));
    fs::remove_file(links.next().unwrap().path()).unwrap();
}
