//! Gives other threads the programs and maps that are replaced if the data path is
//! [extended](super::extend).

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::Arc;

use aya::maps::{Map, MapData};
use aya::programs::ProgramFd;
use aya::{Ebpf, EbpfError};
use tokio::sync::watch;

use super::OpenError;
use super::object::{CLOCK, duplicate_fd, reopen_map};
use super::settings::Settings;
use crate::bpf_syscall::run_program;
use crate::clock::set_packet_clock;

/// The maps that other threads than the main loop use. Most of them can be replaced.
const MAPS: [&str; 8] = [
    "SERVICE_VERDICTS",
    "TARGET_TRAFFIC",
    "TARGET_COUNTERS",
    "TARGET_RESETS",
    "ENDED",
    "RECORDS_V4",
    "RECORDS_V6",
    "VARIABLES",
];

/// The result of one load of the kernel object.
#[derive(Debug)]
pub struct Instance {
    programs: BTreeMap<String, ProgramFd>,
    maps: BTreeMap<&'static str, MapData>,
    pub(super) settings: Settings,
}

impl Instance {
    /// Opens the loaded programs and the replaceable maps of `ebpf`.
    pub(super) fn open(ebpf: &Ebpf, settings: Settings) -> Result<Self, OpenError> {
        let loaded = ebpf.programs().filter(|(_, program)| program.fd().is_ok());
        let programs = loaded.map(|(name, program)| Ok((name.to_owned(), duplicate_fd(program)?)));
        let programs = programs.collect::<Result<_, OpenError>>()?;
        let mut maps = BTreeMap::new();
        for name in MAPS {
            maps.insert(name, reopen_map(ebpf, name)?);
        }
        Ok(Self {
            programs,
            maps,
            settings,
        })
    }

    /// Returns the program called `name`, if it is loaded.
    pub fn program(&self, name: &str) -> Option<&ProgramFd> {
        self.programs.get(name)
    }

    /// Runs the program called `name` on `input`, and returns its result.
    ///
    /// # Errors
    /// The program is not loaded, or the system call fails.
    pub fn run(&self, name: &'static str, input: &[u8]) -> io::Result<u32> {
        run_program(self.program(name).ok_or_else(|| missing(name))?, input)
    }

    /// Sets the clock for packets.
    ///
    /// # Errors
    /// The system call fails.
    pub fn set_clock(&self) -> io::Result<()> {
        set_packet_clock(self.program(CLOCK).ok_or_else(|| missing(CLOCK))?)
    }

    /// Returns the map called `name`.
    ///
    /// # Errors
    /// The map is not one of those that can be replaced.
    pub fn map(&self, name: &'static str) -> io::Result<&MapData> {
        self.maps.get(name).ok_or_else(|| missing(name))
    }

    /// Opens another handle of the map called `name`, as a map of type `M`.
    ///
    /// # Errors
    /// The map has another type, or no file descriptor is free.
    pub fn open_map<M: TryFrom<Map>>(&self, name: &'static str) -> io::Result<M> {
        let handle = self.map(name)?.fd().as_fd().try_clone_to_owned()?;
        let map = MapData::from_fd(handle).and_then(Map::from_map_data);
        let map = map.map_err(|error| io::Error::other(EbpfError::from(error)))?;
        M::try_from(map).map_err(|_| missing(name))
    }
}

fn missing(name: &'static str) -> io::Error {
    io::Error::other(OpenError::Missing(name))
}

/// Refers to the instance whose programs are attached.
#[derive(Clone, Debug)]
pub struct Current {
    pub(super) pins: PathBuf,
    pub(super) instance: watch::Receiver<Arc<Instance>>,
}

impl Current {
    /// Returns the instance. Do not keep it: it holds the old maps after a replacement.
    pub fn get(&self) -> Arc<Instance> {
        Arc::clone(&self.instance.borrow())
    }

    /// Returns true if the instance was replaced since the last call.
    pub fn take_change(&mut self) -> bool {
        self.instance.borrow_and_update().has_changed()
    }

    /// Waits until [`Self::take_change`] would return true.
    pub async fn wait_for_change(&self) {
        if self.instance.clone().changed().await.is_err() {
            std::future::pending().await
        }
    }
}
