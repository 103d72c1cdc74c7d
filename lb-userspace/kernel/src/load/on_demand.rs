//! Loads a single program while the agent runs, and connects it to the pinned maps. This is for
//! programs that the agent runs itself, such as the one for `lb trace`.

use std::fs::{File, OpenOptions};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use aya::Ebpf;
use lb_common::tables::variables;

use super::pinned_maps::{adopted_names, use_pin};
use super::{Current, OpenError, object, old_flows};

/// The program that admits connections from the queue. It is the program that also processes
/// packets, loaded with the global variable `ADMITS` set.
pub(crate) const ADMISSION: &str = "lb";

impl Current {
    /// Returns the limit on open connections.
    pub fn connections_max(&self) -> u32 {
        self.get().settings.connections_max
    }

    /// Loads `program` and the clock program, but does not attach them to a NIC. They share only
    /// the maps that the next agent would adopt. After [`Self::take_change`] has returned true, they
    /// must be loaded again.
    ///
    /// # Errors
    /// The kernel rejects the program, or a pin is missing.
    pub fn load_program(&self, program: &'static str) -> Result<Ebpf, OpenError> {
        self.load(program, false)
    }

    /// Loads the program that admits connections from the queue, and its clock program, in the same
    /// way as [`load_program`](Self::load_program).
    ///
    /// # Errors
    /// The kernel rejects the program, or a pin is missing.
    pub fn load_admission(&self) -> Result<Ebpf, OpenError> {
        self.load(ADMISSION, true)
    }

    fn load(&self, program: &'static str, admits: bool) -> Result<Ebpf, OpenError> {
        let settings = self.get().settings.for_stored_frames(admits);
        let old_maps = old_flows::pinned_old_maps(&self.pins).map(str::to_owned);
        let names: Vec<String> = adopted_names()
            .chain(old_maps)
            .chain(["SELECTION".to_owned()])
            .collect();
        let files = names.iter().map(|name| self.open_pin(name));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        let mut loader = settings.loader();
        // The agent only reads the maps of the attached programs.
        for name in ["QUEUED", "RECENT_SYNS", "EVENTS"] {
            loader.map_max_entries(name, 1);
        }
        if admits {
            loader.map_max_entries("VARIABLES", variables::ADMISSION_CAPACITY);
        }
        for (name, file) in names.iter().zip(&files) {
            // Refer to the pin by its open file descriptor, not by its path. With the path, if the
            // pin were removed at this moment, aya would create an empty map in its place, which
            // the next agent would adopt.
            let file = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
            use_pin(&mut loader, name, file)?;
        }
        let programs = [program, object::CLOCK];
        let mut ebpf = loader.load(&settings.object(|name| programs.contains(&name))?)?;
        object::load_programs(&mut ebpf, &programs)?;
        object::set_clock(&ebpf)?;
        Ok(ebpf)
    }

    /// Opens a pin without access to its map (`O_PATH`).
    fn open_pin(&self, name: &str) -> Result<File, OpenError> {
        let path = self.pins.join(name);
        let file = OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_PATH)
            .open(&path);
        file.map_err(|source| OpenError::PinDirectory { path, source })
    }
}
