//! Errors of loading and attaching the data path. The messages say how to fix them.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use aya::EbpfError;
use aya::maps::MapError;
use aya::programs::ProgramError;
use aya::programs::links::LinkError;
use lb_host::network::interface::InterfaceError;
use thiserror::Error;

use super::bpffs::is_locked;
use super::tc_filter::TcDirection;

/// Why the data path could not be loaded or attached.
#[derive(Debug, Error)]
pub enum OpenError {
    /// Neither a NIC nor a cgroup is configured, and no NIC was found.
    #[error(
        "no Ethernet interface has the addresses of the services or leads to the servers; set \
         interface = \"…\", or use --interface. If all clients are on this host, set cgroup = \"/\". \
         For other interfaces, such as WireGuard, set hook = \"none\", which gives all services mode \
         = \"proxy\""
    )]
    NoInterface,
    /// No cgroup2 file system is mounted.
    #[error(
        "cgroup = \"…\" needs a cgroup2 file system, and none is mounted; run `mount -t cgroup2 \
         none /sys/fs/cgroup`, or remove the key"
    )]
    NoCgroups,
    /// The configured cgroup does not exist.
    #[error("there is no cgroup {path}; create it with `mkdir {}`, or set another one", directory.display())]
    UnknownCgroup {
        /// The cgroup as it is configured.
        path: String,
        /// The directory that the cgroup would have if it existed.
        directory: PathBuf,
    },
    /// The programs cannot be attached to the cgroup.
    #[error(
        "cannot attach the programs to the cgroup {path}; another eBPF program may be attached \
         exclusively: find it with `bpftool cgroup tree`"
    )]
    Cgroup {
        /// The cgroup as it is configured.
        path: String,
        /// The error of the kernel.
        source: ProgramError,
    },
    /// The kernel does not show the host's lookups of listeners.
    #[error(
        "this kernel cannot apply the host's firewall to the eBPF program, so lb does not start; \
         set hook = \"none\" to use the proxy, which always obeys the firewall, or set \
         firewall = \"bypass\""
    )]
    Firewall(#[source] Option<ProgramError>),
    /// A NIC was not found.
    #[error(transparent)]
    Interface(#[from] InterfaceError),
    /// A NIC was removed, and the programs with it.
    #[error("the interface {0} is gone; start lb again when it is back")]
    InterfaceGone(String),
    /// A BPF file system cannot be mounted.
    #[error(
        "{path} is not a BPF file system, and lb cannot mount one there; try `mount -t bpf bpf \
         {path}` as root, in a container a volume such as `-v /sys/fs/bpf:{path}`, or set hook = \"none\""
    )]
    Bpffs {
        /// The mount point.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The directory of pins, or a file in it, cannot be used.
    #[error("cannot use {path}")]
    PinDirectory {
        /// The directory or file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The directory of pins was removed during the start.
    #[error(
        "{path} was removed while lb was starting, with the maps that were pinned there; start lb \
         again"
    )]
    PinsRemoved {
        /// The directory.
        path: PathBuf,
        /// The first error that the removal caused.
        source: Box<Self>,
    },
    /// Another agent serves the NIC.
    #[error("another agent already serves {interface}, and has locked {path}; stop it first")]
    AlreadyServed {
        /// The NIC.
        interface: String,
        /// The directory that the other agent has locked.
        path: PathBuf,
    },
    /// A data path from another version of lb is attached to the NIC.
    #[error(
        "{path} has the maps of another version of lb, with layout {found}. This version needs \
         layout {supported}, and cannot take over the open connections. The old eBPF programs keep \
         forwarding them. To replace the old version and lose its connections: start the old \
         version and stop it with SIGTERM, or run `rm -r {path}`; then start this version"
    )]
    OtherLayout {
        /// Its directory of pins.
        path: PathBuf,
        /// The layout version of its maps.
        found: u32,
        /// The layout version of this release.
        supported: u32,
    },
    /// Pinned maps differ from this version's, although their layout version is the same.
    #[error(
        "{path} has maps that this version cannot use: {found}. It cannot take over the open \
         connections. The old eBPF programs keep forwarding them. To replace the old version and \
         lose its connections: start the old version and stop it with SIGTERM, or run \
         `rm -r {path}`; then start this version"
    )]
    IncompatibleMaps {
        /// The directory of pins.
        path: PathBuf,
        /// The maps and their differences.
        found: String,
    },
    /// Another XDP program is attached.
    #[error(
        "another XDP program is attached to {interface}: see `ip link show {interface}`. Stop the \
         service that attached it, or detach it with `ip link set {interface} xdp off`"
    )]
    OtherXdpProgram {
        /// The NIC.
        interface: String,
    },
    /// The NIC is a tunnel without Ethernet frames.
    #[error(
        "{interface} is a tunnel without Ethernet frames, such as tun, WireGuard or PPP, and lb \
         only supports Ethernet. Set an Ethernet interface. For clients or servers behind the \
         tunnel, set mode = \"proxy\" in their services, or hook = \"none\" for all services"
    )]
    NoEthernet {
        /// The interface.
        interface: String,
    },
    /// The NIC does not support native XDP.
    #[error(
        "cannot attach the program to {interface} as xdp-native. Either its driver has no native \
         XDP, or its MTU (of a veth: the MTU of its peer) is too large, or it has no free queues \
         for XDP (ENA: reduce the channels to half with `ethtool -L`), or LRO is on \
         (`ethtool -K {interface} lro off`). `dmesg` may show the cause. \
         Fix it, or set hook = \"tc\" or \"xdp-generic\""
    )]
    NoNativeXdp {
        /// The NIC.
        interface: String,
        /// The error of the kernel.
        source: ProgramError,
    },
    /// The NIC does not support generic XDP.
    #[error("cannot attach the program to {interface} as xdp-generic; set hook = \"tc\"")]
    NoGenericXdp {
        /// The NIC.
        interface: String,
        /// The error of the kernel.
        source: ProgramError,
    },
    /// The program cannot be attached at TC, neither with a link nor as a filter.
    #[error(
        "cannot attach the program to {interface} at TC {direction}. Before Linux 6.6, this needs the \
         kernel modules sch_ingress and cls_bpf"
    )]
    Filter {
        /// The NIC.
        interface: String,
        /// The direction of the packets.
        direction: TcDirection,
        /// The error of the kernel.
        source: io::Error,
    },
    /// Another agent serves the NIC, with its pins on another bpffs.
    #[error(
        "another {kind} program is attached to {interface}: another agent already serves {interface}, with its \
         pins on another bpffs; stop it first"
    )]
    ServedElsewhere {
        /// The NIC.
        interface: String,
        /// `XDP` or `TC`.
        kind: &'static str,
    },
    /// The XDP program of another load balancer gets the packets first.
    #[error(
        "the XDP program \"{program}\" on {interface} redirects packets for {listen} before lb \
         gets them. Only one load balancer can serve this address: stop the other one, or detach \
         its program with `ip link set {interface} xdp off`"
    )]
    OtherBalancer {
        /// The NIC.
        interface: String,
        /// The name of the program.
        program: String,
        /// The service.
        listen: SocketAddr,
    },
    /// The clock for packets cannot be set.
    #[error("cannot set the clock of the kernel program")]
    Clock(#[source] io::Error),
    /// The verifier rejected a program.
    #[error(
        "the kernel ({kernel}) rejected the program {program}: {reason}. It probably lacks a \
         feature of Linux 5.15 (on arm64: 5.18); hook = \"none\" needs no kernel program"
    )]
    VerifierRejected {
        /// The name in the kernel object.
        program: String,
        /// The kernel release.
        kernel: String,
        /// The end of the verifier's log.
        reason: String,
    },
    /// `lb check --host` has found that the kernel program cannot be loaded, and shows the reason.
    #[error("forwarding does not work with this kernel; set hook = \"none\" to use the proxy")]
    NoForwarding,
    /// The kernel lacks resources to load a program.
    #[error("the kernel lacks resources to load the program {program}")]
    OutOfResources {
        /// The name in the kernel object.
        program: String,
        /// The error, which says what ran out.
        source: io::Error,
    },
    /// The agent lacks capabilities.
    #[error(
        "loading the kernel program needs root, or CAP_BPF, CAP_NET_ADMIN and CAP_NET_RAW; without \
         privileges, set hook = \"none\" at the top of the configuration"
    )]
    MissingPrivilege,
    /// The binary has no kernel program.
    #[error(
        "this lb was built without the kernel program, and only supports hook = \"none\"; set it at \
         the top of the configuration, or build lb without the feature proxy-only"
    )]
    ProxyOnly,
    /// The kernel object cannot be loaded.
    #[error("the kernel rejected the maps or the program")]
    Load(#[from] EbpfError),
    /// A program cannot be loaded or attached.
    #[error("the kernel rejected the program")]
    Program(#[from] ProgramError),
    /// A link cannot be pinned.
    #[error("cannot pin the link to the interface at {path}")]
    Pin {
        /// The path of the pin.
        path: PathBuf,
        /// The cause.
        source: aya::pin::PinError,
    },
    /// A pinned link cannot be adopted.
    #[error("cannot use the link that is pinned at {path}")]
    Adopt {
        /// The path of the pin.
        path: PathBuf,
        /// The cause.
        source: LinkError,
    },
    /// A pinned map cannot be opened.
    #[error("cannot open the map {name}")]
    Map {
        /// The name of the map.
        name: &'static str,
        /// The cause.
        source: MapError,
    },
    /// The connection table cannot be mapped into memory.
    #[error("cannot map the connection table into memory")]
    Flows(#[source] io::Error),
    /// The table of steered sockets cannot be mapped into memory.
    #[error("cannot map the table of steered sockets into memory")]
    SocketCells(#[source] io::Error),
    /// SLOTS cannot be mapped into memory.
    #[error("cannot map SLOTS into memory")]
    Slots(#[source] io::Error),
    /// The kernel object lacks a map or program.
    #[error("the kernel object has no map or program {0}: it belongs to another version")]
    Missing(&'static str),
    /// The code of the kernel object has an unexpected form.
    #[error("cannot read the code of the kernel object: it was built with an unsupported compiler")]
    UnreadableCode,
}

impl OpenError {
    /// Returns a function that converts an error at `path`, which is a directory of pins or a file
    /// in it.
    pub(crate) fn pin_directory(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::PinDirectory {
            path: path.to_owned(),
            source,
        }
    }

    /// Returns [`Self::PinsRemoved`] with this error as the cause if `pins` is no longer the
    /// directory that `lock` has locked, or has lost a pin. Otherwise returns the error itself.
    pub(super) fn or_pins_removed(self, pins: &Path, lock: &File) -> Self {
        let cause = match &self {
            Self::PinDirectory { path, source } if path.starts_with(pins) => Some(source),
            Self::Load(EbpfError::MapError(MapError::SyscallError(call))) => Some(&call.io_error),
            _ => None,
        };
        let lacks_pin = cause.is_some_and(|cause| cause.kind() == io::ErrorKind::NotFound);
        match is_locked(pins, lock) {
            Ok(true) if !lacks_pin => self,
            _ => Self::PinsRemoved {
                path: pins.to_owned(),
                source: Box::new(self),
            },
        }
    }
}
