//! The cgroup with the processes that are steered in `connect()`.

use std::fmt::Display;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use lb_api::{Concern, Urgency};
use lb_common::policy::connect::ResetScope;
use lb_config::LocalClients;
use tracing::info;

use super::containers;
use super::diag::SockDiag;
use crate::load::OpenError;

/// A cgroup of version 2. BPF programs cannot be attached to cgroups of version 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroup {
    /// The path, as in `/proc/PID/cgroup`.
    pub path: String,
    /// The directory in the mounted cgroup file system.
    pub(super) directory: PathBuf,
    /// The ID, which is not reused until the host restarts.
    pub(super) id: u64,
    /// If true, only processes in the host's own network namespace are steered, and lb also starts
    /// if steering is not possible.
    pub host_network_only: bool,
    /// The network namespaces whose processes may connect directly to a server.
    pub reset_scope: ResetScope,
    /// True if the path `/` only leads to the cgroup of the agent's own container.
    is_own_container: bool,
}

/// The inode number of the root of all cgroups.
const ROOT_INODE: u64 = 1;

/// A file that only exists in the host's own network namespace.
const HOST_NETWORK_FILE: &str = "/proc/sys/net/core/netdev_max_backlog";

impl Cgroup {
    /// Returns the cgroup to steer, if any. `has_interfaces` is true if lb also receives packets
    /// from a NIC.
    ///
    /// # Errors
    /// The configured cgroup does not exist.
    pub fn for_clients(
        clients: &LocalClients,
        has_interfaces: bool,
    ) -> Result<Option<Self>, OpenError> {
        match clients {
            LocalClients::Cgroup(path) => Self::find(path).map(Some),
            LocalClients::None => Ok(None),
            LocalClients::SameNetwork
                if !has_interfaces || !Path::new(HOST_NETWORK_FILE).exists() =>
            {
                Ok(None)
            }
            LocalClients::SameNetwork => Ok(Self::host_network()),
        }
    }

    /// Returns the root cgroup for all processes in the host's network namespace, or `None` if
    /// their connections could not be reset.
    fn host_network() -> Option<Self> {
        let root = Self::check_support().inspect_err(|reason| log_host_not_steered(reason));
        root.ok().map(|root| Self {
            host_network_only: true,
            reset_scope: ResetScope::ALL,
            ..root
        })
    }

    /// Returns the root cgroup, or why clients on this host cannot be steered and reset.
    pub(crate) fn check_support() -> Result<Self, &'static str> {
        let root = Self::find("/").map_err(|_| "no cgroup2 file system is mounted")?;
        match SockDiag::open().is_ok_and(|diag| diag.can_destroy()) {
            true => Ok(root),
            false => Err(
                "the kernel has no CONFIG_INET_DIAG_DESTROY, so lb cannot reset their connections \
                 to a former leader",
            ),
        }
    }

    /// Finds a cgroup by its path, as in `/proc/PID/cgroup`.
    ///
    /// # Errors
    /// The cgroup does not exist, or no cgroup2 file system is mounted.
    pub fn find(path: &str) -> Result<Self, OpenError> {
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let is_root =
            |mount: &Path| fs::metadata(mount).is_ok_and(|mount| mount.ino() == ROOT_INODE);
        let directory = cgroup_directory(&mounts, path, is_root).ok_or(OpenError::NoCgroups)?;
        match fs::metadata(&directory) {
            Ok(found) if found.is_dir() => Ok(Self {
                path: path.to_owned(),
                id: found.ino(),
                is_own_container: path == "/" && is_own_container(&found, &mounts),
                directory,
                host_network_only: false,
                reset_scope: containers::reset_scope(),
            }),
            _ => Err(OpenError::UnknownCgroup {
                path: path.to_owned(),
                directory,
            }),
        }
    }

    /// Returns a message if the configuration asks for all processes, and none of them is steered.
    pub fn concern(&self) -> Option<Concern> {
        (self.is_own_container && !self.host_network_only).then(|| Concern {
            urgency: Urgency::Now,
            what: "Only programs in the container of lb can connect, because cgroup = \"/\" is \
                   its own cgroup."
                .to_owned(),
            mend: "Mount the host's /sys/fs/cgroup in the container, for example at /host/cgroup."
                .to_owned(),
            manual: "reference/local-clients.md#which-programs-can-connect".to_owned(),
        })
    }

    /// Returns the name of a data path that only serves this cgroup. No NIC can have this name.
    pub fn datapath_name(&self) -> String {
        format!("cgroup:{}", self.id)
    }
}

/// Returns true if `cgroup` is the agent's own cgroup, the root of its cgroup namespace, and has no
/// cgroups below it.
fn is_own_container(cgroup: &fs::Metadata, mounts: &str) -> bool {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let mut namespace_roots = cgroup_mounts(mounts).filter(|(root, _)| *root == "/");
    let is_cgroup = |mount: &Path| fs::metadata(mount).is_ok_and(|root| root.ino() == cgroup.ino());
    // Each subdirectory adds a link.
    cgroup.ino() != ROOT_INODE
        && cgroup.nlink() <= 2
        && own.lines().any(|line| line == "0::/")
        && namespace_roots.any(|(_, mount)| is_cgroup(mount))
}

/// Logs that processes on this host cannot reach the services. This is not a warning, because
/// steering was not configured explicitly.
pub(crate) fn log_host_not_steered(reason: &dyn Display) {
    info!(%reason, "programs on this host cannot connect to the services");
}

/// Returns the directory of the cgroup `path`. `mounts` is the content of `/proc/self/mountinfo`.
/// `is_root` returns true if the root of all cgroups is mounted at a path.
///
/// In a container, the paths in `mounts` begin at the container's own cgroup. The root of the host,
/// if it is mounted, has a path such as `/../..`. So the root of the host is looked for first, with
/// `is_root`. If the host is itself a container, as in kind, its root is the highest one.
fn cgroup_directory(mounts: &str, path: &str, is_root: impl Fn(&Path) -> bool) -> Option<PathBuf> {
    let in_mount = |root: &str, mount_point: &Path| {
        let relative_path = Path::new(path).strip_prefix(root).ok()?;
        Some(mount_point.join(relative_path))
    };
    let ancestors = cgroup_mounts(mounts).filter(|(root, _)| root.split("/..").all(str::is_empty));
    let host = cgroup_mounts(mounts).find(|(_, mount)| is_root(mount));
    match host.or_else(|| ancestors.max_by_key(|(root, _)| root.len())) {
        Some((_, mount_point)) => in_mount("/", mount_point),
        None => cgroup_mounts(mounts).find_map(|(root, mount_point)| in_mount(root, mount_point)),
    }
}

/// Returns the cgroup and the mount point of each cgroup2 file system in `mounts`.
fn cgroup_mounts(mounts: &str) -> impl Iterator<Item = (&str, &Path)> {
    mounts.lines().filter_map(|line| {
        let (mount, filesystem) = line.split_once(" - ")?;
        let mut fields = mount.split(' ').skip(3);
        let (root, mount_point) = (fields.next()?, Path::new(fields.next()?));
        filesystem
            .starts_with("cgroup2 ")
            .then_some((root, mount_point))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID_MOUNTS: &str = "\
        31 24 0:27 / /sys/fs/cgroup rw - tmpfs tmpfs rw,mode=755\n\
        32 31 0:28 / /sys/fs/cgroup/cpu rw,relatime shared:9 - cgroup cgroup rw,cpu\n\
        41 31 0:37 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw\n";

    fn found_at(directory: Option<PathBuf>) -> Option<String> {
        directory.map(|path| path.display().to_string())
    }

    #[test]
    fn a_container_finds_the_root_of_the_host() {
        let mounts = "\
            50 49 0:30 / /sys/fs/cgroup ro - cgroup2 cgroup rw\n\
            51 49 0:30 /../../.. /host/cgroup rw - cgroup2 cgroup rw\n";
        let is_root = |mount: &Path| mount == Path::new("/host/cgroup");
        let found = |path| found_at(cgroup_directory(mounts, path, is_root));
        assert_eq!(found("/").as_deref(), Some("/host/cgroup/"));
        let slice = found("/system.slice");
        assert_eq!(slice.as_deref(), Some("/host/cgroup/system.slice"));
    }

    #[test]
    fn on_a_node_that_is_a_container_the_highest_mount_is_the_root() {
        let mounts = "\
            50 49 0:30 / /sys/fs/cgroup ro - cgroup2 cgroup rw\n\
            51 49 0:30 /../.. /host/cgroup rw - cgroup2 cgroup rw\n\
            52 49 0:30 /.. /pod rw - cgroup2 cgroup rw\n\
            53 49 0:30 /../../system.slice /services rw - cgroup2 cgroup rw\n";
        let found = found_at(cgroup_directory(mounts, "/", |_| false));
        assert_eq!(found.as_deref(), Some("/host/cgroup/"));
    }

    #[test]
    fn a_cgroup_is_found_where_version_2_is_mounted() {
        let found = |mounts, path| found_at(cgroup_directory(mounts, path, |_| false));
        assert_eq!(
            found(HYBRID_MOUNTS, "/system.slice").as_deref(),
            Some("/sys/fs/cgroup/unified/system.slice")
        );
        assert_eq!(
            found(HYBRID_MOUNTS, "/").as_deref(),
            Some("/sys/fs/cgroup/unified/")
        );
        let subtree_mount = "41 31 0:37 /pod /cg rw - cgroup2 cgroup2 rw\n";
        assert_eq!(found(subtree_mount, "/pod/a").as_deref(), Some("/cg/a"));
        assert_eq!(found(subtree_mount, "/system.slice"), None);
        assert_eq!(found("", "/"), None);
    }
}
