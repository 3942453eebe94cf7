//! Builds the report of `afield doctor NODE`.

use afield_link::wall_clock::Skew;
use afield_text::printable;
use serde::Deserialize;

use super::checks::ADMITTED_HOMES;
use super::direct::SharedMount;
use super::{Finding, Need, Report, Role, Verdict};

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
            ..Self::default()
        }
    }

    pub(super) fn record(&mut self, need: Need, name: &str, result: Verdict, remedy: &str) {
        let finding = Finding::new(Role::Node, need, name, result, remedy);
        self.findings.push(finding);
    }

    /// Adds the result of a required check.
    pub fn add(&mut self, name: &str, failure: Option<String>, remedy: &str) {
        let result = failure.map_or(Ok(String::new()), |why| Err(printable(&why)));
        self.record(Need::Required, name, result, remedy);
    }

    pub fn check_clock(&mut self, skew: Option<Skew>) {
        let result = skew.map_or(Ok(String::new()), |skew| Err(format!("it is {skew}")));
        self.record(Need::Optional, "synchronized clock", result, Skew::REMEDY);
    }

    /// Reports that the node's page size differs from home's.
    pub fn add_other_page_size(&mut self, page_bytes: u64) {
        let result = Err(format!("it has {}K pages", page_bytes >> 10));
        let remedy =
            "boot kernels with one page size; until then, its jobs cannot come home or be checkpointed";
        self.record(Need::Optional, "the page size of home", result, remedy);
    }

    /// Adds those results of a node's own `afield doctor --json` that matter for a node by login.
    pub fn import(&mut self, json: &[u8]) -> serde_json::Result<()> {
        let report: RemoteReport = serde_json::from_slice(json)?;
        self.shared_mounts = report.shared_mounts;
        self.kernel = Some(printable(&report.kernel));

        let matters = |check: &RemoteCheck| check.role == "node" && check.name != ADMITTED_HOMES;
        for check in report.checks.into_iter().filter(matters) {
            let (need, result) = match check.status.as_str() {
                "ok" => (Need::Required, Ok(printable(&check.detail))),
                "without" => (Need::Optional, Err(printable(&check.detail))),
                _ => (Need::Required, Err(printable(&check.detail))),
            };
            let remedy = printable(&check.remedy.unwrap_or_default());
            self.record(need, &printable(&check.name), result, &remedy);
        }
        Ok(())
    }
}
