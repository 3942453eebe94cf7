//! Recognizes WSL, containers and SELinux, and checks the settings that no system call reveals.

use std::env;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use afield_daemon::obstacles::Container;
use afield_linux::features;

use super::{Finding, Need, Role, Verdict, failed};

pub(super) fn findings(kernel: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add = |role, name: &str, result, remedy: &str| {
        findings.push(Finding::new(role, Need::Optional, name, result, remedy));
    };

    let container = Container::detect();
    if let Some(container) = container {
        let option = "--cap-add SYS_PTRACE";
        let result = match features::check_capture() {
            Ok(()) => Ok(format!(
                "{container:?} confines this shell, but lets afield inspect processes"
            )),
            Err(_) => Err(format!("{container:?} keeps afield from inspecting processes")),
        };
        add(
            Role::Home,
            "container",
            result,
            &container.remedy([option, option, "the capability SYS_PTRACE"]),
        );
    }
    if Path::new("/sys/fs/selinux/enforce").exists() {
        add(
            Role::Home,
            "SELinux",
            Ok("jobs use this machine's labels".to_owned()),
            "",
        );
    }

    let is_distribution = env::var_os("WSL_DISTRO_NAME").is_some();
    if is_distribution || kernel.to_lowercase().contains("microsoft") {
        let remedy =
            "in Windows, run `wsl --update` and `wsl --shutdown`; for WSL 1, also `wsl --set-version NAME 2`";
        add(
            Role::Node,
            "current WSL kernel",
            wsl_kernel(kernel, Path::new("/proc/self/ns/time").exists()),
            remedy,
        );

        // Docker Desktop keeps its own distribution running.
        if is_distribution || container.is_none() {
            let remedy = "set `instanceIdleTimeout=-1` under `[general]` in %UserProfile%\\.wslconfig, or keep a terminal open while jobs run";
            add(
                Role::Home,
                "WSL that stays up when idle",
                wsl_configuration().and_then(|text| idle_timeout(&text)),
                remedy,
            );
        }
    }
    findings
}

/// Returns the leading numbers of a kernel's release.
pub(super) fn version_of(release: &str) -> Vec<u32> {
    release
        .split(['.', '-'])
        .map_while(|number| number.parse().ok())
        .collect()
}

fn wsl_kernel(release: &str, has_time_namespaces: bool) -> Verdict {
    if release.ends_with("-Microsoft") {
        Err("WSL 1 has no Linux kernel".to_owned())
    } else if version_of(release) < vec![5, 14] {
        Err(format!("{release} is older than 5.14"))
    } else if !has_time_namespaces {
        Err(format!("{release} lacks time namespaces"))
    } else {
        Ok(String::new())
    }
}

/// Reads `.wslconfig`. Windows' part of `PATH` leads to the user's profile.
fn wsl_configuration() -> Verdict {
    let search = env::var_os("PATH").unwrap_or_default();
    let search = search.to_string_lossy();
    let (profile, _) = search
        .split(':')
        .find_map(|entry| entry.split_once("/AppData/"))
        .ok_or("unknown, since PATH does not lead to your Windows profile")?;

    let path = format!("{profile}/.wslconfig");
    match File::open(&path).and_then(afield_text::file::read) {
        Ok(bytes) => Ok(afield_text::file::decode(&bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(failed(&path)(error)),
    }
}

fn idle_timeout(configuration: &str) -> Verdict {
    const DEFAULT_MS: i64 = 15_000;
    let text = configuration.to_lowercase().replace([' ', '\t', '"'], "");
    let mut section = "";
    let value = text
        .lines()
        .filter_map(|line| line.split('#').next())
        .find_map(|line| {
            section = line.strip_prefix('[').unwrap_or(section);
            line.strip_prefix("instanceidletimeout=")
                .filter(|_| section == "general]")?
                .parse()
                .ok()
        });

    match value.unwrap_or(DEFAULT_MS) {
        ..0 => Ok(String::new()),
        time_ms => Err(format!(
            "it can stop, with all jobs, {} s after its last terminal closes",
            time_ms / 1000
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_wsl_kernels_are_recognized() {
        assert!(
            wsl_kernel("4.4.0-19041-Microsoft", false)
                .unwrap_err()
                .contains("WSL 1")
        );
        assert!(wsl_kernel("5.10.16.3-microsoft-standard-WSL2", true).is_err());
        assert!(wsl_kernel("5.15.90.1-microsoft-standard-WSL2", false).is_err());
        assert!(wsl_kernel("6.6.87.2-microsoft-standard-WSL2", true).is_ok());
    }

    #[test]
    fn the_idle_timeout_counts_only_in_its_section() {
        let mut lines = [
            "[General] # é",
            "[wsl2]",
            "instanceIdleTimeout = -1 # never",
            "#instanceIdleTimeout=5",
            "vmIdleTimeout=-1",
            "=",
        ];
        let [general, other, setting, ..] = lines;
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..500 {
            random.shuffle(&mut lines);
            let mut section = lines
                .iter()
                .skip_while(|line| **line != general)
                .take_while(|line| **line != other);
            assert_eq!(
                idle_timeout(&lines.join("\r\n")).is_ok(),
                section.any(|line| *line == setting),
                "{lines:?}"
            );
        }
    }
}
