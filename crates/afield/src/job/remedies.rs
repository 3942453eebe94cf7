//! Lists the settings that a hint may suggest, because the job would accept them in addition to its own.

use afield_proto::messages::{ProjectSettings, Remedies};
use afield_view::View;

use super::plan::Plan;
use crate::project::Checkout;
use crate::project::proposal::objection_to_root;

pub fn of(plan: &Plan, view: &View) -> Option<Remedies> {
    let resources = &view.resources;
    let has_node_directories = resources.directories.len() > plan.layers.resources.node_volume.len();

    (!plan.reports.quiet).then(|| Remedies {
        contain: plan.runs_once && plan.container.is_none(),
        own: plan.runs_once,
        home: view.devices.is_empty() && !has_node_directories && !view.has_layers() && !resources.network,
        project: project(plan, view),
    })
}

fn project(plan: &Plan, view: &View) -> Option<ProjectSettings> {
    let root = match &plan.project {
        Some(root) => root.clone(),
        None if plan.may_get_project && plan.runs_once && !view.has_layers() => {
            let directory = std::env::current_dir().ok()?;
            let checkout = Checkout::containing(&directory).map(|checkout| checkout.root);
            (checkout.into_iter().chain([directory])).find(|root| objection_to_root(root).is_none())?
        }
        None => return None,
    };
    Some(ProjectSettings {
        root: root.into(),
        own: plan.own_entries.clone(),
    })
}
