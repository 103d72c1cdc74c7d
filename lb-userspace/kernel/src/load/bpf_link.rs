//! BPF links, and the programs that are attached to the NICs of this network namespace.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use aya::programs::links::FdLink;
use aya_obj::generated::{bpf_attach_type, bpf_attr, bpf_cmd, bpf_link_info};
use futures_util::TryStreamExt as _;
use lb_host::network::next_hops::connect;
use rtnetlink::packet_route::link::{LinkAttribute, LinkXdp};

use super::OpenError;
use super::tc_filter::TcDirection;
use crate::bpf_syscall::{bpf, empty_attr};

/// Maximum number of programs for one direction of a NIC (`BPF_MPROG_MAX`).
const PROGRAMS_MAX: usize = 64;

/// The program and the NIC of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Attachment {
    /// Program ID.
    pub(super) program: u32,
    /// Index of the NIC in its own network namespace. `None` if the NIC is gone.
    pub(super) nic: Option<u32>,
}

impl Attachment {
    /// Returns true if the link is attached in this network namespace. The index of the NIC does
    /// not show this, because a NIC in another namespace may have the same index.
    pub(super) async fn is_in_this_namespace(self) -> bool {
        let Some(nic) = self.nic else { return false };
        let attached = attached_programs(nic).await;
        attached.is_ok_and(|attached| attached.contains(&self.program))
    }
}

/// A BPF link to any program.
#[derive(Debug)]
pub(crate) struct Link(OwnedFd);

impl Link {
    /// Opens the link that is pinned at `pin`.
    pub(crate) fn from_pin(pin: &Path) -> io::Result<Self> {
        let path = CString::new(pin.as_os_str().as_bytes())?;
        let mut attr = empty_attr();
        attr.__bindgen_anon_4.pathname = path.as_ptr() as u64;
        Self::open(bpf_cmd::BPF_OBJ_GET, &mut attr)
    }

    /// Opens the link with this ID. Needs `CAP_SYS_ADMIN`.
    pub(super) fn from_id(id: u32) -> io::Result<Self> {
        let mut attr = empty_attr();
        attr.__bindgen_anon_6.__bindgen_anon_1.link_id = id;
        Self::open(bpf_cmd::BPF_LINK_GET_FD_BY_ID, &mut attr)
    }

    fn open(command: bpf_cmd, attr: &mut bpf_attr) -> io::Result<Self> {
        let fd = RawFd::try_from(bpf(command, attr)?).map_err(io::Error::other)?;
        // SAFETY: both commands return a new file descriptor that only we own.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(fd) }))
    }

    /// Pins the link at `pin`. It may also be pinned elsewhere.
    pub(super) fn pin(&self, pin: &Path) -> io::Result<()> {
        let path = CString::new(pin.as_os_str().as_bytes())?;
        let mut attr = empty_attr();
        attr.__bindgen_anon_4.pathname = path.as_ptr() as u64;
        attr.__bindgen_anon_4.bpf_fd = self.0.as_raw_fd() as u32;
        bpf(bpf_cmd::BPF_OBJ_PIN, &mut attr).map(drop)
    }

    /// Returns the attached program and its NIC.
    pub(super) fn attachment(&self) -> io::Result<Attachment> {
        // SAFETY: all fields of the structure are integers, so zero is a valid value.
        let mut info: bpf_link_info = unsafe { std::mem::zeroed() };
        let mut attr = empty_attr();
        attr.info.bpf_fd = self.0.as_raw_fd() as u32;
        attr.info.info_len = size_of::<bpf_link_info>() as u32;
        attr.info.info = std::ptr::from_mut(&mut info) as u64;
        bpf(bpf_cmd::BPF_OBJ_GET_INFO_BY_FD, &mut attr)?;
        // SAFETY: `ifindex` has the same offset in the union for XDP and tcx links.
        let nic = unsafe { info.__bindgen_anon_1.xdp.ifindex };
        Ok(Attachment {
            program: info.prog_id,
            nic: (nic != 0).then_some(nic),
        })
    }

    /// Replaces the attached program by `program`.
    pub(crate) fn replace_program(&self, program: BorrowedFd<'_>) -> io::Result<()> {
        let mut attr = empty_attr();
        attr.link_update.link_fd = self.0.as_raw_fd() as u32;
        attr.link_update.__bindgen_anon_1.new_prog_fd = program.as_raw_fd() as u32;
        bpf(bpf_cmd::BPF_LINK_UPDATE, &mut attr).map(drop)
    }

    /// Detaches the program, even if other processes or pins hold the link.
    pub(crate) fn detach(&self) -> io::Result<()> {
        let mut attr = empty_attr();
        attr.link_detach.link_fd = self.0.as_raw_fd() as u32;
        bpf(bpf_cmd::BPF_LINK_DETACH, &mut attr).map(drop)
    }
}

/// Pins a link that aya has created, so that it outlives this process.
pub(crate) fn pin_link(link: FdLink, pin: &Path) -> Result<(), OpenError> {
    let path = pin.to_owned();
    let result = link.pin(pin).map(drop);
    result.map_err(|source| OpenError::Pin { path, source })
}

/// Returns the paths in `pins` with a name that starts with `prefix`.
pub(crate) fn pins_with_prefix(
    pins: &Path,
    prefix: &'static str,
) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(pins).into_iter().flatten().flatten();
    entries
        .filter(move |entry| entry.file_name().to_string_lossy().starts_with(prefix))
        .map(|entry| entry.path())
}

/// Returns the IDs of the programs on a NIC of this network namespace: XDP programs, and programs
/// with a tcx link.
pub(super) async fn attached_programs(nic: u32) -> io::Result<BTreeSet<u32>> {
    let handle = connect()?;
    let mut links = std::pin::pin!(handle.link().dump().match_ifindex(nic).execute());
    let link = links.try_next().await.map_err(io::Error::other)?;
    let attributes = link.into_iter().flat_map(|link| link.attributes);
    let xdp = attributes.filter_map(|attribute| match attribute {
        LinkAttribute::Xdp(xdp) => Some(xdp),
        _ => None,
    });
    let mut programs: BTreeSet<u32> = xdp
        .flatten()
        .filter_map(|xdp_attribute| match xdp_attribute {
            LinkXdp::ProgId(id)
            | LinkXdp::DrvProgId(id)
            | LinkXdp::SkbProgId(id)
            | LinkXdp::HwProgId(id) => Some(id),
            _ => None,
        })
        .collect();
    for direction in TcDirection::BOTH {
        programs.extend(tcx_programs(nic, direction)?);
    }
    Ok(programs)
}

/// Returns the IDs of the programs with a tcx link for one direction of a NIC, in the order in
/// which they see packets. Empty if the kernel does not support tcx.
pub(super) fn tcx_programs(nic: u32, direction: TcDirection) -> io::Result<Vec<u32>> {
    let hook = match direction {
        TcDirection::Ingress => bpf_attach_type::BPF_TCX_INGRESS,
        TcDirection::Egress => bpf_attach_type::BPF_TCX_EGRESS,
    };
    let mut programs = vec![0_u32; PROGRAMS_MAX];
    let mut attr = empty_attr();
    attr.query.__bindgen_anon_1.target_ifindex = nic;
    attr.query.attach_type = hook as u32;
    attr.query.prog_ids = programs.as_mut_ptr() as u64;
    attr.query.__bindgen_anon_2.count = PROGRAMS_MAX as u32;
    let result = bpf(bpf_cmd::BPF_PROG_QUERY, &mut attr);
    // SAFETY: this command uses the field `query`.
    let count = unsafe { attr.query.__bindgen_anon_2.count };
    match result {
        Ok(_) => programs.truncate(count as usize),
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => programs.clear(),
        Err(error) => return Err(error),
    }
    Ok(programs)
}
