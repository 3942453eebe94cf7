//! Reports which devices this machine can offer to guests, and why any others are unusable.

use afield_daemon::admission::AuthorizedHomes;
use afield_devices::{Allocation, DeviceGrant, Lender};
use afield_text::printable;

use super::{Finding, Need, Role, Verdict};
use crate::config::Settings;

pub(super) fn findings(settings: &Settings) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add = |name: &str, result: Verdict, remedy: &str| {
        let result = result.as_deref().map(printable).map_err(|text| printable(text));
        let remedy = printable(remedy);
        findings.push(Finding::new(Role::Node, Need::Optional, name, result, &remedy));
    };
    let inventory = |grant| {
        Lender {
            grant,
            allocation: Some(Allocation::inherited()),
            ..Lender::default()
        }
        .inventory(&[])
    };
    let all = inventory(DeviceGrant::all());
    let homes = AuthorizedHomes::load(&settings.authorized_homes());
    let granted: Vec<_> = homes
        .iter()
        .flat_map(|homes| homes.homes())
        .flat_map(|home| inventory(home.limits.devices.clone()).devices)
        .collect();
    for device in &all.devices {
        let name = &device.name;
        if let Some(problem) = &device.problem {
            let parts = problem.split_once("; ");
            let (cause, remedy) = parts.unwrap_or((problem.as_str(), "correct its CDI spec"));
            add("device", Err(format!("{name}: {cause}")), remedy);
            continue;
        }
        let grants = granted.iter().filter(|it| it.name == *name && it.is_granted);
        let users = match grants.count() {
            0 => format!("to grant it, run `afield trust limit HOME devices={name}`"),
            count => format!("granted to {count} of the admitted homes"),
        };
        add("device", Ok(format!("{name} can be lent; {users}")), "");
    }
    if all.devices.iter().all(|device| device.gpu.is_none()) {
        add("GPUs", Ok("none has a loaded driver or a CDI spec".into()), "");
    }
    let remedy = "correct the file or generate it again (for NVIDIA, with `nvidia-ctk cdi generate`)";
    for warning in all.warnings {
        add("CDI spec", Err(warning), remedy);
    }
    findings
}
