//! Loads Katran's program, and fills its maps as its own library does. The layouts are those of
//! `katran/lib/bpf/balancer_structs.h`.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use aya::EbpfLoader;
use aya::maps::{Array, ArrayOfMaps, HashMap, Map, MapData, PerCpuArray};
use aya::util::nr_cpus;
use fastrand::Rng;
use lb_common::wire::network::TCP;
use lb_lab::lab::address;

use super::program::{Program, SERVERS, server};
use crate::packets::maps::take_map;
use crate::peers::PORT;

/// Number of slots in the Maglev table of a VIP.
const RING_SIZE: u32 = 65_537;
/// Index of the counters of packets without an LRU entry: SYNs, and other packets.
const LRU_MISSES: u32 = 512 + 1;

/// Katran's counters.
pub struct Counters(PerCpuArray<MapData, [u64; 2]>);

impl Counters {
    /// Checks that all packets of established connections were found in the LRU map.
    pub fn check(&self) -> Result<()> {
        let counters = self.0.get(&LRU_MISSES, 0)?;
        let misses: u64 = counters.iter().map(|[_, others]| others).sum();
        ensure!(
            misses == 0,
            "Katran had no connection for {misses} packets; compile it with a higher MAX_CONN_RATE"
        );
        Ok(())
    }
}

/// Loads the object file, with one VIP, and an LRU map with this number of entries.
pub fn load(object: &Path, entries: u32) -> Result<(Program, Counters)> {
    let mut ebpf = EbpfLoader::new()
        .map_max_entries("fallback_cache", entries)
        .map_max_entries("ch_rings", RING_SIZE)
        .load_file(object)
        .with_context(|| format!("cannot load {}", object.display()))?;
    let program = Program::load(&mut ebpf, "balancer_ingress")?;
    let Some(Map::LruHashMap(lru)) = ebpf.take_map("fallback_cache") else {
        bail!("no LRU map fallback_cache");
    };
    // Katran counts each use of its fallback, which takes time. So each CPU gets the map, too.
    let mut lru_of_cpu: ArrayOfMaps<MapData, MapData> = take_map(&mut ebpf, "lru_mapping")?;
    for cpu in 0..nr_cpus().map_err(|(_, error)| error)?.get().min(128) {
        lru_of_cpu.set(cpu, &lru, 0)?;
    }
    let mut vip = [0_u8; 20];
    vip[..4].copy_from_slice(&address::VIP.octets());
    vip[16..18].copy_from_slice(&PORT.to_be_bytes());
    vip[18] = TCP;
    take_map::<HashMap<_, [u8; 20], [u32; 2]>>(&mut ebpf, "vip_map")?.insert(&vip, &[0, 0], 0)?;
    let mut reals: Array<_, [u8; 20]> = take_map(&mut ebpf, "reals")?;
    for number in 0..SERVERS {
        let mut real = [0; 20];
        real[..4].copy_from_slice(&server(number).octets());
        // The ID 0 means that a slot has no server.
        reals.set(u32::from(number) + 1, &real, 0)?;
    }
    // For the time of a lookup, a Maglev table is the same as a random one.
    let mut ring: Array<_, u32> = take_map(&mut ebpf, "ch_rings")?;
    let mut random = Rng::with_seed(1);
    for slot in 0..RING_SIZE {
        ring.set(slot, &random.u32(1..=SERVERS.into()), 0)?;
    }
    Ok((program, Counters(take_map(&mut ebpf, "stats")?)))
}
