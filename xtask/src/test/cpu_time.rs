//! Measures the CPU time of a child process. It is read from `/proc`, because the standard library
//! has no `wait4`.

use std::process::Child;
use std::time::Duration;
use std::{fs, io};

/// The unit of the times in `/proc`, on all architectures that `lb` supports.
const TICK: Duration = Duration::from_millis(10);

/// The CPU time of a process, and of all descendants that were waited for.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct CpuTime {
    pub user: Duration,
    pub kernel: Duration,
}

/// Returns the CPU time of `child`, or `None` while it runs. Must be called before `wait`.
pub fn of_exited(child: &Child) -> io::Result<Option<CpuTime>> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", child.id()))?;
    let (has_exited, time) = parse(&stat).ok_or(io::ErrorKind::InvalidData)?;
    Ok(has_exited.then_some(time))
}

/// Returns true if the process is a zombie, and its CPU time.
fn parse(stat: &str) -> Option<(bool, CpuTime)> {
    // The second field is the name, which may contain spaces and parentheses.
    let (_, rest) = stat.rsplit_once(") ")?;
    let fields: Vec<&str> = rest.split(' ').collect();
    // The numbers of the fields are those in proc_pid_stat(5).
    let time = |number: usize| Some(TICK * fields.get(number - 3)?.parse::<u32>().ok()?);
    let time = CpuTime {
        user: time(14)? + time(16)?,
        kernel: time(15)? + time(17)?,
    };
    Some((fields[0] == "Z", time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_times_of_a_process_and_of_its_children_are_added() {
        let stat = "7 (a) b) Z 1 7 7 0 -1 4227084 90 0 0 0 1 20 300 4000 20 0 1 0";
        let time = CpuTime {
            user: Duration::from_millis(3010),
            kernel: Duration::from_millis(40_200),
        };
        assert_eq!(parse(stat), Some((true, time)));
    }
}
