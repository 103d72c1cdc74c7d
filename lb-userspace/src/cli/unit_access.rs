//! Finds what works for root, but not for `lb.service`, which runs as the user `lb`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::{fs, thread};

use lb_config::{Config, LogOutput};
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

/// Files in this directory are meant for the unit.
const CONFIG_DIRECTORY: &str = "/etc/lb";
/// `ProtectHome` and `PrivateTmp` hide these directories from the unit, whatever their permissions are.
const HIDDEN_DIRECTORIES: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];
/// The only place in which the unit may write a log.
const LOG_DIRECTORY: &str = "/var/log/lb";

/// Returns a message for each file that the unit cannot use, if `file` is meant for the unit. `read_files` reads the files
/// that the configuration names, and returns its errors.
pub(super) fn problems(
    file: &Path,
    config: &Config,
    read_files: impl Fn() -> Vec<String> + Sync,
) -> Vec<String> {
    let Some((ids, groups)) = find_user().filter(|_| file.starts_with(CONFIG_DIRECTORY)) else {
        return Vec::new();
    };
    let mut problems = as_user(ids, &groups, || {
        let own = fs::File::open(file).err();
        Vec::from_iter(
            own.map(|error| format!("{}: {error}", file.display()))
                .into_iter()
                .chain(read_files()),
        )
    });
    let for_root = read_files();
    problems.retain(|problem| !for_root.contains(problem));
    let hidden =
        Vec::from_iter(tls_files(config).filter_map(|file| Some((file, describe_hidden(file)?))));
    // Other permissions would not help with such a file.
    problems.retain(|it| {
        !hidden
            .iter()
            .any(|(file, _)| it.starts_with(&format!("{} ", file.display())))
    });
    // The errors about certificates and secrets already name the unit and the fix.
    for problem in problems.iter_mut().filter(|it| !it.contains("lb.service")) {
        *problem = format!(
            "for the user of lb.service, {problem}; let the user or the group lb read it, and enter its directory"
        );
    }
    problems.extend(hidden.into_iter().map(|(_, text)| text));
    if let LogOutput::File(path) = &config.log.output
        && !path.starts_with(LOG_DIRECTORY)
    {
        problems.push(format!(
            "lb.service can only write logs in {LOG_DIRECTORY}, not {}",
            path.display()
        ));
    }
    problems
}

/// Returns a message for each of `files` that the unit could not read. Returns none if this host has
/// no such unit, or if this process is not root's.
pub(super) fn unreadable(files: &[&Path]) -> Vec<String> {
    let Some((ids, groups)) = find_user() else {
        return Vec::new();
    };
    let describe = |file: &&Path| {
        describe_hidden(file).or_else(|| {
            let mut denied = as_user(ids, &groups, || {
                Vec::from_iter(fs::File::open(file).err().map(|error| error.to_string()))
            });
            denied.pop().map(|why| {
            format!(
                "lb.service runs as the user lb, which cannot read {}: {why}; give the file the \
                 group lb and the mode 0640, and let that user enter its directory",
                file.display()
            )
        })
        })
    };
    files.iter().filter_map(describe).collect()
}

/// Returns the files of `tls` and `server_tls` in all services.
fn tls_files(config: &Config) -> impl Iterator<Item = &Path> {
    let services = config.services.values();
    let ports = services.clone().filter_map(|it| it.tls.as_deref());
    let ports = ports.flat_map(|it| {
        [
            Some(&it.certificate),
            it.key.as_ref(),
            it.client_ca_file.as_ref(),
            it.client_crl_file.as_ref(),
        ]
    });
    let servers = services.filter_map(|it| Some(&it.server_tls.as_ref()?.tls));
    let servers =
        servers.flat_map(|it| [&it.certificate, &it.key, &it.ca_file].map(Option::as_ref));
    BTreeSet::from_iter(
        ports
            .chain(servers)
            .flatten()
            .map(|file| file.path.as_path()),
    )
    .into_iter()
}

/// Returns a message if the unit does not see `file`, or the file to which it links.
fn describe_hidden(file: &Path) -> Option<String> {
    let target = fs::canonicalize(file).unwrap_or_default();
    let contains = |directory: &&str| file.starts_with(directory) || target.starts_with(directory);
    let directory = HIDDEN_DIRECTORIES.into_iter().find(contains)?;
    Some(format!(
        "lb.service sees no files in {directory}; copy {} to {CONFIG_DIRECTORY}, with the group lb \
         and the mode 0640",
        file.display()
    ))
}

/// Returns the IDs and the further groups of the unit's user, if this process is root's.
fn find_user() -> Option<((Uid, Gid), Vec<Gid>)> {
    let users = fs::read_to_string("/etc/passwd").ok()?;
    let ids = find_ids(&users).filter(|_| geteuid().is_root())?;
    let groups = find_groups(&fs::read_to_string("/etc/group").unwrap_or_default());
    Some((ids, groups))
}

/// Returns whether the unit may reset the connections of containers. Returns `None` if `file` is not
/// meant for it, or if systemd does not know it.
pub(super) fn can_reset_containers(file: &Path) -> Option<bool> {
    if !std::path::absolute(file)
        .ok()?
        .starts_with(CONFIG_DIRECTORY)
    {
        return None;
    }
    let output = Command::new("systemctl")
        .args(["show", "lb.service"])
        .output()
        .ok()?;
    allows_other_namespaces(&String::from_utf8_lossy(&output.stdout))
}

/// Evaluates the output of `systemctl show`.
fn allows_other_namespaces(properties: &str) -> Option<bool> {
    let has = |key: &str, word: &str| {
        let mut lines = properties.lines().filter_map(|line| line.split_once('='));
        lines.any(|(name, value)| name == key && value.split(' ').any(|it| it == word))
    };
    let is_root = has("User", "root") || !properties.lines().any(|line| line.starts_with("User="));
    let has_capability =
        |name| has("CapabilityBoundingSet", name) && (is_root || has("AmbientCapabilities", name));
    let may_enter = has("RestrictNamespaces", "no") || has("RestrictNamespaces", "net");
    has("LoadState", "loaded")
        .then(|| may_enter && has_capability("cap_sys_admin") && has_capability("cap_sys_ptrace"))
}

fn find_ids(passwd: &str) -> Option<(Uid, Gid)> {
    let line = passwd.lines().find_map(|line| line.strip_prefix("lb:"))?;
    let mut ids = line
        .split(':')
        .skip(1)
        .map(|id| id.parse().ok().filter(|&id| id != u32::MAX));
    Some((Uid::from_raw(ids.next()??), Gid::from_raw(ids.next()??)))
}

fn find_groups(groups: &str) -> Vec<Gid> {
    let own = groups.lines().filter_map(|line| {
        let mut fields = line.split(':').skip(2);
        let (id, members) = (
            fields.next()?.parse().ok().filter(|&id| id != u32::MAX)?,
            fields.next()?,
        );
        members
            .split(',')
            .any(|user| user == "lb")
            .then(|| Gid::from_raw(id))
    });
    own.collect()
}

/// Linux has a user for each thread, so the rest of this process stays root.
fn as_user(
    (uid, gid): (Uid, Gid),
    groups: &[Gid],
    work: impl FnOnce() -> Vec<String> + Send,
) -> Vec<String> {
    let run = || {
        set_thread_groups(groups).ok()?;
        set_thread_res_gid(gid, gid, gid).ok()?;
        set_thread_res_uid(uid, uid, uid).ok()?;
        Some(work())
    };
    thread::scope(|scope| scope.spawn(run).join().ok().flatten().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use rustix::thread::{CapabilitySet, capabilities};

    use super::*;

    #[test]
    fn a_unit_needs_capabilities_and_network_namespaces_to_reset_containers() {
        let both = "cap_sys_ptrace cap_sys_admin";
        for (user, ambient, namespaces, expected) in [
            ("User=lb", both, "net", true),
            ("User=lb", both, "yes", false),
            ("User=lb", "cap_sys_admin", "net", false),
            ("", "", "no", true),
        ] {
            let properties = format!(
                "LoadState=loaded\n{user}\nCapabilityBoundingSet={both}\n\
                 AmbientCapabilities={ambient}\nRestrictNamespaces={namespaces}"
            );
            assert_eq!(
                allows_other_namespaces(&properties),
                Some(expected),
                "{properties}"
            );
        }
        assert_eq!(allows_other_namespaces("LoadState=not-found"), None);
    }

    #[test]
    fn the_hidden_directories_are_those_of_the_unit() {
        let unit = include_str!("../../package/lb.service");
        assert!(unit.contains("\nProtectHome=yes\n") && unit.contains("\nPrivateTmp=yes\n"));
        let text = describe_hidden(Path::new("/home/ann/api.key")).unwrap();
        assert!(text.contains("in /home; copy /home/ann/api.key"), "{text}");
        assert_eq!(describe_hidden(Path::new("/homes/api.key")), None);
    }

    #[test]
    fn a_file_of_root_is_read_as_the_user_of_the_unit() {
        let ids = find_ids("lbx:x:1:1::/:\nlb:x:998:997::/:/usr/sbin/nologin\n").unwrap();
        assert_eq!((ids.0.as_raw(), ids.1.as_raw()), (998, 997));
        let file = tempfile::NamedTempFile::new().unwrap();
        let errors = || Vec::from_iter(fs::read(&file).err().map(|error| error.to_string()));
        assert_eq!(
            find_groups("a:x:5:lbx\nssl-cert:x:6:postgres,lb\n"),
            [Gid::from_raw(6)]
        );
        let own = capabilities(None).unwrap().effective;
        let can_switch = own.contains(CapabilitySet::SETUID | CapabilitySet::SETGID);
        assert_eq!(as_user(ids, &[], errors).len(), usize::from(can_switch));
        assert_eq!(errors(), [""; 0]);
    }
}
