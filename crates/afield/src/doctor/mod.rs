//! `afield doctor`: probes every kernel feature that afield needs as home and as node, each in its own child
//! process.

mod arch;
mod checks;
mod devices;
mod direct;
mod remote;
mod system;

use std::fmt;
use std::time::Duration;

use afield_daemon::obstacles::{self, Obstacle, Prevents};
use afield_linux::arch::Platform;
use afield_linux::seccomp::{LISTENER_REMEDY, LISTENER_TAKEN};
use serde_json::json;

use crate::config::Settings;
use crate::sys::process::in_child;

/// Timeout after which a check counts as failed.
const CHECK_TIME_MAX: Duration = Duration::from_secs(10);

/// Whether a feature that `afield doctor` checks is needed at home or on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Home,
    Node,
}

/// Whether a feature is required or optional.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// afield cannot work without this feature in the role being checked (home or node).
    Required,
    /// afield is slower or less convenient without this feature.
    Optional,
}

/// A system feature and the probe that tests it.
pub struct Check {
    role: Role,
    need: Need,
    name: &'static str,
    /// Tests the feature, returning details on success and the reason on failure.
    probe: Box<dyn FnOnce() -> Result<String, String>>,
    /// The kinds of system restriction that can make this check fail, most specific first.
    causes: &'static [Prevents],
    /// The fallback advice for the user when this check fails. It is shown if this machine has none of the
    /// restrictions listed in `causes`.
    remedy: String,
}

/// Returns advice for a failed check. `causes` lists the kinds of restriction that could explain the failure,
/// and `obstacles` the restrictions found on this machine. The first cause that is present determines the
/// advice.
fn advice_for(causes: &[Prevents], obstacles: &[Obstacle]) -> Option<String> {
    causes.iter().find_map(|cause| {
        let present = obstacles.iter().filter(|obstacle| obstacle.prevents == *cause);
        let advice: Vec<&str> = present.map(|obstacle| obstacle.advice.as_str()).collect();
        (!advice.is_empty()).then(|| advice.join("; "))
    })
}

/// The result of one check.
#[derive(Debug)]
struct Finding {
    role: Role,
    need: Need,
    name: String,
    result: Result<String, String>,
    remedy: String,
}

/// The results of all `afield doctor` checks.
#[derive(Debug)]
pub struct Report {
    /// Set if the report is about another machine.
    node: Option<String>,
    /// `None` if the node did not answer.
    pub kernel: Option<String>,
    findings: Vec<Finding>,
    shared_mounts: Vec<direct::SharedMount>,
}

/// Runs all checks. The calling process must be single-threaded.
pub fn examine(settings: &Settings) -> Report {
    let kernel = rustix::system::uname().release().to_string_lossy().into_owned();
    let obstacles = obstacles::find();
    let findings = checks::all(settings)
        .into_iter()
        .map(|check| Finding {
            role: check.role,
            need: check.need,
            name: check.name.to_owned(),
            result: in_child(CHECK_TIME_MAX, check.probe),
            remedy: advice_for(check.causes, &obstacles).unwrap_or(check.remedy),
        })
        .chain(system::findings(&kernel))
        .chain(arch::findings(&Platform::local(), &kernel))
        .chain(devices::findings(settings))
        .collect();
    Report {
        node: None,
        kernel: Some(kernel),
        findings,
        shared_mounts: direct::shared_mounts(),
    }
}

impl Report {
    /// Returns whether all required features are present.
    pub fn is_healthy(&self) -> bool {
        self.missing(Role::Home) + self.missing(Role::Node) == 0
    }

    fn missing(&self, role: Role) -> usize {
        self.findings
            .iter()
            .filter(|finding| finding.role == role && finding.status() == "missing")
            .count()
    }

    /// Formats the report as JSON.
    pub fn json(&self) -> String {
        format!("{:#}\n", self.object())
    }

    pub fn object(&self) -> serde_json::Value {
        let checks: Vec<_> = self
            .findings
            .iter()
            .map(|finding| {
                let (detail, remedy) = match &finding.result {
                    Ok(detail) => (detail, None),
                    Err(detail) => (detail, Some(finding.advice())),
                };
                json!({
                    "role": finding.role.to_string(),
                    "name": finding.name,
                    "status": finding.status(),
                    "detail": detail,
                    "remedy": remedy,
                })
            })
            .collect();
        json!({
            "name": self.node,
            "version": env!("CARGO_PKG_VERSION"),
            "kernel": self.kernel,
            "home": self.node.is_none().then(|| self.missing(Role::Home) == 0),
            "node": self.missing(Role::Node) == 0,
            "checks": checks,
            "shared_mounts": self.shared_mounts,
        })
    }
}

impl Finding {
    fn status(&self) -> &'static str {
        match (&self.result, self.need) {
            (Ok(_), _) => "ok",
            (Err(_), Need::Required) => "missing",
            (Err(_), Need::Optional) => "without",
        }
    }

    fn advice(&self) -> &str {
        let needs_users = self
            .result
            .as_ref()
            .is_err_and(|why| why.starts_with("user namespace:"));
        if needs_users && self.name != checks::USER_NAMESPACE {
            "first make user namespaces work (see above)"
        } else if self.result.as_ref().is_err_and(|why| why == LISTENER_TAKEN) {
            LISTENER_REMEDY
        } else {
            &self.remedy
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Home => "home",
            Self::Node => "node",
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kernel = self.kernel.as_ref().map(|kernel| format!(", Linux {kernel}"));
        writeln!(
            f,
            "afield {}{}",
            env!("CARGO_PKG_VERSION"),
            kernel.unwrap_or_default()
        )?;

        let sections = match &self.node {
            Some(name) => vec![(Role::Node, format!("Node {name}"))],
            None => vec![
                (Role::Home, "As home (processes are started here)".to_owned()),
                (
                    Role::Node,
                    "As node (processes compute here; the embedded node, too)".to_owned(),
                ),
            ],
        };
        for (role, title) in sections {
            writeln!(f, "\n{title}")?;
            for finding in self.findings.iter().filter(|finding| finding.role == role) {
                let (status, name) = (finding.status(), &finding.name);
                match &finding.result {
                    Ok(detail) if detail.is_empty() => writeln!(f, "  {status:<8} {name}")?,
                    Ok(detail) => writeln!(f, "  {status:<8} {name}: {detail}")?,
                    Err(why) => {
                        writeln!(f, "  {status:<8} {name}: {why}")?;
                        writeln!(f, "           -> {}", finding.advice())?;
                    }
                }
            }
        }
        writeln!(f)?;
        match (self.missing(Role::Home), self.missing(Role::Node)) {
            (0, 0) => writeln!(f, "All required features are available."),
            _ if self.node.is_some() => writeln!(f, "This node failed a required check."),
            (0, _) => writeln!(
                f,
                "This machine can be a home, but not a node (nor run the embedded one)."
            ),
            (_, 0) => writeln!(f, "This machine can be a node, but not a home."),
            (_, _) => writeln!(f, "This machine can be neither home nor node."),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(name: &'static str, need: Need, result: Result<&str, &str>) -> Finding {
        Finding {
            role: Role::Node,
            need,
            name: name.to_owned(),
            result: result.map(str::to_owned).map_err(str::to_owned),
            remedy: "do this".to_owned(),
        }
    }

    #[test]
    fn report_includes_remedies() {
        let report = Report {
            node: None,
            kernel: Some("6.18".to_owned()),
            shared_mounts: Vec::new(),
            findings: vec![
                finding("one", Need::Required, Ok("fine")),
                finding("two", Need::Optional, Err("not there")),
                finding("three", Need::Required, Err("user namespace: refused")),
            ],
        };
        assert!(!report.is_healthy());
        let text = report.to_string();
        assert!(text.contains("  ok       one: fine\n"), "{text}");
        assert!(
            text.contains("  without  two: not there\n           -> do this\n"),
            "{text}"
        );
        assert!(text.contains("-> first make user namespaces work"), "{text}");
        assert!(text.contains("can be a home, but not a node"), "{text}");
        let value: serde_json::Value = serde_json::from_str(&report.json()).unwrap();
        assert_eq!(value["node"], false);
        assert_eq!(value["checks"][1]["status"], "without");

        let mut remote = Report::of_node("big");
        remote
            .import(report.json().replace("fine", "\\u001b").as_bytes())
            .unwrap();
        assert!(
            remote
                .findings
                .iter()
                .map(Finding::status)
                .eq(["ok", "without", "missing"])
        );
        assert!(remote.to_string().contains("Node big\n  ok       one: ?\n"));
    }
}
