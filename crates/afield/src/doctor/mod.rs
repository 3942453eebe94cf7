//! `afield doctor`: probes every kernel feature that afield needs as home and as node, each in its own child
//! process.

mod arch;
mod checks;
mod child;
mod devices;
mod direct;
mod fuse;
mod remote;
mod system;

use afield_linux::arch::Platform;
use afield_linux::seccomp::{LISTENER_REMEDY, LISTENER_TAKEN};
use serde_json::json;
use std::{fmt, io};

use crate::config::Settings;
use crate::failure::error_text;

/// The details if a feature is present, or else the reason why it is not.
type Verdict = Result<String, String>;

/// Returns a closure that formats an I/O error with `what` as its prefix.
fn failed<E: Into<io::Error>>(what: &str) -> impl Fn(E) -> String {
    move |error| format!("{what}: {}", error_text(&error.into()))
}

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

/// The result of one check.
#[derive(Debug)]
struct Finding {
    role: Role,
    need: Need,
    name: String,
    result: Verdict,
    remedy: String,
}

/// The results of all `afield doctor` checks.
#[derive(Debug, Default)]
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
    let mut findings = checks::findings(settings);
    findings.extend(system::findings(&kernel));
    findings.extend(arch::findings(&Platform::local(), &kernel));
    findings.extend(devices::findings(settings));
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
        json!({
            "name": self.node,
            "version": env!("CARGO_PKG_VERSION"),
            "kernel": self.kernel,
            "home": self.node.is_none().then(|| self.missing(Role::Home) == 0),
            "node": self.missing(Role::Node) == 0,
            "checks": Vec::from_iter(self.findings.iter().map(Finding::object)),
            "shared_mounts": self.shared_mounts,
        })
    }
}

impl Finding {
    fn new(role: Role, need: Need, name: &str, result: Verdict, remedy: &str) -> Self {
        Self {
            role,
            need,
            name: name.to_owned(),
            result,
            remedy: remedy.to_owned(),
        }
    }

    fn object(&self) -> serde_json::Value {
        let (Ok(detail) | Err(detail)) = &self.result;
        json!({
            "role": if self.role == Role::Home { "home" } else { "node" },
            "name": self.name,
            "status": self.status(),
            "detail": detail,
            "remedy": self.result.is_err().then(|| self.advice()),
        })
    }

    fn status(&self) -> &'static str {
        match (&self.result, self.need) {
            (Ok(_), _) => "ok",
            (Err(_), Need::Required) => "missing",
            (Err(_), Need::Optional) => "without",
        }
    }

    fn advice(&self) -> &str {
        match &self.result {
            Err(why) if why.starts_with("user namespace:") && self.name != checks::USER_NAMESPACE => {
                "first make user namespaces work (see above)"
            }
            Err(why) if why == LISTENER_TAKEN => LISTENER_REMEDY,
            _ => &self.remedy,
        }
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
        let summary = match (self.missing(Role::Home), self.missing(Role::Node)) {
            (0, 0) => "All required features are available.",
            _ if self.node.is_some() => "This node failed a required check.",
            (0, _) => "This machine can be a home, but not a node (nor run the embedded one).",
            (_, 0) => "This machine can be a node, but not a home.",
            (_, _) => "This machine can be neither home nor node.",
        };
        writeln!(f, "\n{summary}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(name: &'static str, need: Need, result: Result<&str, &str>) -> Finding {
        let result = result.map(str::to_owned).map_err(str::to_owned);
        Finding::new(Role::Node, need, name, result, "do this")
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
