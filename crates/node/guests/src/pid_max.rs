//! Handles guests whose pid at home exceeds the node's `kernel.pid_max`.
//!
//! A guest needs the same pid on the node as its deputy has at home. Since Linux 6.14, each pid namespace has
//! its own limit. On older kernels the limit is machine-wide, and a privileged node raises it when a guest's
//! pid does not fit. The node does so only if the limit is still the kernel's default.

use std::fs;

use afield_linux::Pid;
use tracing::warn;

const SYSCTL: &str = "/proc/sys/kernel/pid_max";

/// The highest possible `kernel.pid_max` on 64-bit machines (`PID_MAX_LIMIT`).
pub const LIMIT: u32 = 1 << 22;

/// The lowest ID of [`start_high`], unless the kernel has a lower limit.
pub const HIGH: u32 = LIMIT / 2;

/// Tries to raise `kernel.pid_max` so that a guest can have `pid`. Call after creating a process with that
/// pid has failed with `EINVAL`. Returns true if the limit was raised and the caller should retry. An error
/// tells the user how to raise it.
pub fn make_room(pid: Pid) -> Result<bool, String> {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let Ok(current) = read(SYSCTL).trim().parse::<u32>() else {
        return Ok(false);
    };
    if !(current..LIMIT).contains(&pid.get()) || is_per_namespace(&read("/proc/sys/kernel/osrelease")) {
        return Ok(false);
    }
    if current == kernel_default(&read("/sys/devices/system/cpu/possible"))
        && fs::write(SYSCTL, LIMIT.to_string()).is_ok()
    {
        warn!("raised kernel.pid_max from its default of {current} to {LIMIT} for a guest with pid {pid}");
        return Ok(true);
    }
    Err(format!(
        "pid {pid} exceeds the node's limit of {current} (run `sysctl kernel.pid_max={LIMIT}` there)"
    ))
}

fn is_per_namespace(release: &str) -> bool {
    let mut numbers = release
        .split(|letter: char| !letter.is_ascii_digit())
        .map_while(|number| number.parse::<u32>().ok());
    (numbers.next(), numbers.next()) >= (Some(6), Some(14))
}

/// Computes the default `kernel.pid_max`, which the kernel derives at boot from the number of possible CPUs.
fn kernel_default(possible: &str) -> u32 {
    let last = possible
        .trim()
        .rsplit('-')
        .next()
        .and_then(|cpu| cpu.parse::<u16>().ok());
    ((u32::from(last.unwrap_or(0)) + 1) * 1024).clamp(32_768, LIMIT)
}

/// Makes the caller's pid namespace allocate IDs from a `random` place in a range that home's pids rarely reach. `proc` is the path of
/// its procfs. Where the kernel does not allow that, IDs merely coincide more often. Returns the first ID.
pub fn start_high(proc: &str, random: u64) -> Pid {
    let file = |name: &str| format!("{proc}/sys/kernel/{name}");

    // `pid_max` is per namespace since Linux 6.14. If it cannot be raised, the range is smaller.
    let _ = std::fs::write(file("pid_max"), LIMIT.to_string());
    let pids = std::fs::read_to_string(file("pid_max"))
        .ok()
        .and_then(|text| text.trim().parse::<u32>().ok());
    let last = pids.map(|pids| pids / 2 + (random % u64::from(pids / 8 * 3).max(1)) as u32);
    last.filter(|last| std::fs::write(file("ns_last_pid"), last.to_string()).is_ok())
        .map_or(Pid::INIT, |last| Pid::new(last + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_defaults() {
        assert_eq!(
            ["0\n", "0-31\n", "0-127\n"].map(kernel_default),
            [32_768, 32_768, 131_072]
        );
        assert_eq!(
            ["5.19.0", "6.12.9-cloud", "6.14-rc1", "7.0"].map(is_per_namespace),
            [false, false, true, true]
        );
    }
}
