//! The replacement for a lab if there is no root: a directory, and a block of ports on 127.0.0.1.

use std::fs::{self, DirBuilder};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::{self, UnixListener};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::namespace::Namespace;
use super::process::{LAB_VARIABLE, kill_all_with};

/// The first port of the first block. All blocks are below the ephemeral ports, so no client gets
/// the port of a node while the node is restarted.
const FIRST_PORT: u16 = 15_000;
const BLOCK_SIZE: u16 = 20;
const BLOCKS: u16 = 50;

/// Ports and a directory for processes on this host. Dropping it removes the directory. If its
/// process is killed, the next start ends the remaining processes.
#[derive(Debug)]
pub struct Loopback {
    host: Namespace,
    directory: PathBuf,
    first_port: u16,
    /// An abstract socket reserves the block until the process ends.
    _reservation: UnixListener,
}

impl Loopback {
    /// Reserves the first block of free ports, and creates a directory in `parent`.
    pub fn new(parent: &Path) -> Result<Self> {
        let blocks =
            (0..BLOCKS).map(|block| Self::reserve(parent, FIRST_PORT + block * BLOCK_SIZE));
        let mut last_error = None;
        for block in blocks {
            match block {
                Ok(loopback) => return Ok(loopback),
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.context("there is no block of ports")?)
    }

    fn reserve(parent: &Path, first_port: u16) -> Result<Self> {
        let reservation = net::SocketAddr::from_abstract_name(format!("lb-lab-{first_port}"))?;
        let reservation = UnixListener::bind_addr(&reservation)?;
        let user = rustix::process::geteuid().as_raw();
        let name = format!("lb-lab-{user}-{first_port}");
        kill_all_with(LAB_VARIABLE, &name)?;
        for port in first_port..first_port + BLOCK_SIZE {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port))
                .with_context(|| format!("cannot listen on port {port}"))?;
        }
        let directory = parent.join(&name);
        // If the old directory remains, the next step reports that.
        let _ = fs::remove_dir_all(&directory);
        let created = DirBuilder::new().mode(0o700).create(&directory);
        created.with_context(|| format!("cannot create {}", directory.display()))?;
        Ok(Self {
            host: Namespace::of_this_process(name),
            directory,
            first_port,
            _reservation: reservation,
        })
    }

    /// Returns the network namespace of this process.
    pub fn host(&self) -> &Namespace {
        &self.host
    }

    /// Returns the directory for configurations, logs and data.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the address of the write service.
    pub fn write(&self) -> SocketAddrV4 {
        self.address(0)
    }

    /// Returns the address of the read service.
    pub fn read(&self) -> SocketAddrV4 {
        self.address(1)
    }

    /// Returns the address of the web page.
    pub fn web(&self) -> SocketAddrV4 {
        self.address(2)
    }

    /// Returns the address of the service that selects a server for each HTTP request.
    pub fn http(&self) -> SocketAddrV4 {
        self.address(3)
    }

    /// Returns three addresses for node `id`. IDs start at 1.
    pub fn node(&self, id: usize) -> [SocketAddrV4; 3] {
        [1, 2, 3].map(|offset| self.address(3 * id + offset))
    }

    fn address(&self, index: usize) -> SocketAddrV4 {
        assert!(index < BLOCK_SIZE.into(), "the block has too few ports");
        SocketAddrV4::new(Ipv4Addr::LOCALHOST, self.first_port + index as u16)
    }
}

impl Drop for Loopback {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}
