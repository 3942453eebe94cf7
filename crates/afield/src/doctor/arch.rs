//! The findings that apply to one architecture.

use afield_linux::arch::Platform;

use super::system::version_of;
use super::{Finding, Need, Role};

pub(super) fn findings(platform: &Platform, kernel: &str) -> Vec<Finding> {
    if platform.architecture != "aarch64" {
        return Vec::new();
    }

    let tracking = match version_of(kernel) < vec![6, 10] {
        true => Err(format!("Linux {kernel} cannot track modified pages on Arm")),
        false => Ok(String::new()),
    };
    let remedy = "use Linux 6.10 or later; until then, a process pauses for all of a move or a checkpoint";
    let tested = format!("{platform}; afield on Arm has been tested only in emulation");

    let mut findings = Vec::new();
    for role in [Role::Home, Role::Node] {
        let mut add =
            |name, result, remedy| findings.push(Finding::new(role, Need::Optional, name, result, remedy));
        add("architecture", Ok(tested.clone()), "");
        add("kernel version for pre-copy", tracking.clone(), remedy);
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arm_needs_a_newer_kernel_for_precopy() {
        let statuses = |architecture: &str, kernel| {
            let platform = Platform {
                architecture: architecture.to_owned(),
                page_bytes: 16 << 10,
            };
            Vec::from_iter(findings(&platform, kernel).iter().map(Finding::status))
        };
        assert_eq!(
            statuses("aarch64", "6.8.0-31-generic"),
            ["ok", "without", "ok", "without"]
        );
        assert_eq!(statuses("aarch64", "6.12.9+bpo-arm64-16k"), ["ok"; 4]);
        assert!(statuses("x86_64", "6.8.0").is_empty());
    }
}
