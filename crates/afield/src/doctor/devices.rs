//! Reports which devices this machine can offer to guests, and why any others are unusable.

use afield_daemon::admission::AuthorizedHomes;
use afield_devices::{Allocation, DeviceGrant, Lender};
use afield_text::printable;

use super::{Finding, Need, Role};
use crate::config::Settings;

pub(super) fn findings(settings: &Settings) -> Vec<Finding> {
    let finding = |name: &str, result: Result<String, String>, remedy: &str| Finding {
        role: Role::Node,
        need: Need::Optional,
        name: name.to_owned(),
        result: result
            .map(|text| printable(&text))
            .map_err(|text| printable(&text)),
        remedy: printable(remedy),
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
    let mut findings = Vec::new();
    for device in &all.devices {
        let name = &device.name;
        findings.push(match &device.problem {
            Some(problem) => {
                let (cause, remedy) = problem
                    .split_once("; ")
                    .unwrap_or((problem.as_str(), "correct its CDI spec"));
                finding("device", Err(format!("{name}: {cause}")), remedy)
            }
            None => {
                let users = match granted
                    .iter()
                    .filter(|other| other.name == *name && other.is_granted)
                    .count()
                {
                    0 => format!("to grant it, run `afield trust limit HOME devices={name}`"),
                    count => format!("granted to {count} of the admitted homes"),
                };
                finding("device", Ok(format!("{name} can be lent; {users}")), "")
            }
        });
    }
    if all.devices.iter().all(|device| device.gpu.is_none()) {
        findings.push(finding(
            "GPUs",
            Ok("none has a loaded driver or a CDI spec".to_owned()),
            "",
        ));
    }
    let remedy = "correct the file or generate it again (for NVIDIA, with `nvidia-ctk cdi generate`)";
    findings.extend(
        all.warnings
            .into_iter()
            .map(|warning| finding("CDI spec", Err(warning), remedy)),
    );
    findings
}
