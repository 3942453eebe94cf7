//! Builds the report of `afield doctor NODE`.

use afield_link::wall_clock::Skew;
use afield_text::printable;
use serde::Deserialize;

use super::checks::ADMITTED_HOMES;
use super::direct::SharedMount;
use super::{Finding, Need, Report, Role};

/// The output of [`Report::json`].
#[derive(Deserialize)]
struct RemoteReport {
    kernel: String,
    checks: Vec<RemoteCheck>,
    shared_mounts: Vec<SharedMount>,
}

#[derive(Deserialize)]
struct RemoteCheck {
    role: String,
    name: String,
    status: String,
    detail: String,
    remedy: Option<String>,
}

impl Report {
    /// Starts an empty report about another machine.
    pub fn of_node(name: &str) -> Self {
        Self {
            node: Some(name.to_owned()),
            kernel: None,
            findings: Vec::new(),
            shared_mounts: Vec::new(),
        }
    }

    /// Adds the result of a required check.
    pub fn add(&mut self, name: &str, failure: Option<String>, remedy: &str) {
        self.findings.push(Finding {
            role: Role::Node,
            need: Need::Required,
            name: name.to_owned(),
            result: failure.map_or(Ok(String::new()), |why| Err(printable(&why))),
            remedy: remedy.to_owned(),
        });
    }

    pub fn check_clock(&mut self, skew: Option<Skew>) {
        self.findings.push(Finding {
            role: Role::Node,
            need: Need::Optional,
            name: "synchronized clock".to_owned(),
            result: skew.map_or(Ok(String::new()), |skew| Err(format!("it is {skew}"))),
            remedy: Skew::REMEDY.to_owned(),
        });
    }

    /// Reports that the node's page size differs from home's.
    pub fn add_other_page_size(&mut self, page_bytes: u64) {
        self.findings.push(Finding {
            role: Role::Node,
            need: Need::Optional,
            name: "the page size of home".to_owned(),
            result: Err(format!("it has {}K pages", page_bytes >> 10)),
            remedy:
                "boot kernels with one page size; until then, its jobs cannot come home or be checkpointed"
                    .to_owned(),
        });
    }

    /// Adds those results of a node's own `afield doctor --json` that matter for a node by login.
    pub fn import(&mut self, json: &[u8]) -> serde_json::Result<()> {
        let RemoteReport {
            kernel,
            mut checks,
            shared_mounts,
        } = serde_json::from_slice(json)?;
        checks.retain(|check| check.role == "node" && check.name != ADMITTED_HOMES);

        self.shared_mounts = shared_mounts;
        self.kernel = Some(printable(&kernel));
        self.findings.extend(checks.into_iter().map(|check| Finding {
            role: Role::Node,
            need: if check.status == "without" {
                Need::Optional
            } else {
                Need::Required
            },
            name: printable(&check.name),
            result: match check.status.as_str() {
                "ok" => Ok(printable(&check.detail)),
                _ => Err(printable(&check.detail)),
            },
            remedy: printable(&check.remedy.unwrap_or_default()),
        }));
        Ok(())
    }
}
