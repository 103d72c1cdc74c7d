//! Compiles the settings of `lb.service` that systemd implements with seccomp.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use syscalls::Sysno;

use super::{setting, settings};

const GROUPS: &str = include_str!("system-call-groups.txt");

/// The conditions on the arguments by system call. No condition matches every call.
type Rules = BTreeMap<i64, Vec<SeccompRule>>;

/// Returns the filters in the order in which they must be applied. `SystemCallFilter` is last,
/// because it forbids the system call that applies a filter.
pub(super) fn compile_filters() -> Result<Vec<BpfProgram>> {
    let mut filters = vec![restrict_address_families()?];
    if settings("MemoryDenyWriteExecute").last() == Some("yes") {
        filters.push(deny_write_execute()?);
    }
    filters.push(filter_system_calls()?);
    Ok(filters)
}

fn restrict_address_families() -> Result<BpfProgram> {
    let is_not = |name: &str| {
        let family = match name {
            "AF_INET" => libc::AF_INET,
            "AF_INET6" => libc::AF_INET6,
            "AF_NETLINK" => libc::AF_NETLINK,
            "AF_PACKET" => libc::AF_PACKET,
            "AF_UNIX" => libc::AF_UNIX,
            _ => bail!("the lab does not know the address family {name} of lb.service"),
        };
        condition(0, SeccompCmpOp::Ne, family)
    };
    let families = settings("RestrictAddressFamilies").flat_map(str::split_whitespace);
    let is_other_family = SeccompRule::new(families.map(is_not).collect::<Result<_>>()?)?;
    let rules = Rules::from([(libc::SYS_socket, vec![is_other_family])]);
    compile(rules, fail_with(libc::EAFNOSUPPORT), SeccompAction::Allow)
}

fn deny_write_execute() -> Result<BpfProgram> {
    let has_protection = |bits: i32| -> Result<Vec<SeccompRule>> {
        let has_bits = condition(2, SeccompCmpOp::MaskedEq(bits as u64), bits)?;
        Ok(vec![SeccompRule::new(vec![has_bits])?])
    };
    let write_and_execute = libc::PROT_WRITE | libc::PROT_EXEC;
    let rules = Rules::from([
        (libc::SYS_mmap, has_protection(write_and_execute)?),
        (libc::SYS_mprotect, has_protection(libc::PROT_EXEC)?),
    ]);
    compile(rules, fail_with(libc::EPERM), SeccompAction::Allow)
}

fn filter_system_calls() -> Result<BpfProgram> {
    let error = setting("SystemCallErrorNumber")?;
    ensure!(error == "EPERM", "the lab does not know the error {error}");
    let rules = allowed_system_calls(settings("SystemCallFilter"))?
        .into_iter()
        // The groups also have the system calls of other architectures.
        .filter_map(system_call)
        .map(|call| (call.id().into(), Vec::new()))
        .collect();
    compile(rules, SeccompAction::Allow, fail_with(libc::EPERM))
}

/// Returns the system call that has this name in systemd, if this architecture has it.
fn system_call(name: &str) -> Option<Sysno> {
    match name {
        // On arm64, the crate has another name for it.
        "newfstatat" => name.parse().or_else(|()| "fstatat".parse()).ok(),
        _ => name.parse().ok(),
    }
}

/// Returns the system calls that these values of `SystemCallFilter` allow. The first value must be
/// an allow list. Each further value adds system calls, or removes them if it starts with `~`.
fn allowed_system_calls<'a>(values: impl Iterator<Item = &'a str>) -> Result<BTreeSet<&'a str>> {
    let mut allowed = expand("@default")?;
    for value in values {
        allowed = match value.strip_prefix('~') {
            Some(names) => &allowed - &expand(names)?,
            None => &allowed | &expand(value)?,
        };
    }
    Ok(allowed)
}

/// Returns the system calls in `names`, with each group replaced by its members.
fn expand(names: &str) -> Result<BTreeSet<&str>> {
    let mut calls = BTreeSet::new();
    for name in names.split_whitespace() {
        if name.starts_with('@') {
            let mut groups = GROUPS.lines().filter_map(|line| line.split_once(' '));
            let (_, members) = groups
                .find(|(group, _)| *group == name)
                .with_context(|| format!("system-call-groups.txt has no group {name}"))?;
            calls.extend(expand(members)?);
        } else {
            calls.insert(name);
        }
    }
    Ok(calls)
}

fn condition(argument: u8, operator: SeccompCmpOp, value: i32) -> Result<SeccompCondition> {
    let length = SeccompCmpArgLen::Dword;
    Ok(SeccompCondition::new(
        argument,
        length,
        operator,
        value as u64,
    )?)
}

fn fail_with(error: i32) -> SeccompAction {
    SeccompAction::Errno(error as u32)
}

fn compile(rules: Rules, on_match: SeccompAction, otherwise: SeccompAction) -> Result<BpfProgram> {
    let architecture = std::env::consts::ARCH.try_into()?;
    Ok(SeccompFilter::new(rules, otherwise, on_match, architecture)?.try_into()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_values_add_and_remove_system_calls() {
        let values = ["@system-service", "~@privileged @resources", "bpf"];
        let allowed = allowed_system_calls(values.into_iter()).unwrap();
        for call in ["execve", "sendmsg", "bpf"] {
            assert!(allowed.contains(call), "{call}");
        }
        for call in ["perf_event_open", "chown", "sched_setaffinity"] {
            assert!(!allowed.contains(call), "{call}");
        }
    }

    #[test]
    fn an_unknown_group_is_an_error() {
        assert!(expand("read @no-such-group").is_err());
    }
}
