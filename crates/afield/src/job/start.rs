//! Carries out a job's plan.

use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::time::Instant;

use afield_deputy::rerun::Policy;
use afield_deputy::run::{AlternativeStart, Job};
use afield_link::wall_clock::Skew;
use afield_proto::messages::{Holdings, ProjectVolumes};
use afield_proto::place::{NamedNode, Place};
use afield_proto::print_notice;
use afield_supervisor::Spread;
use afield_text::{shell_word, shown_path};
use afield_undelivered::stale_reads::StaleReads;
use afield_view::View;
use afield_view::notice_history::NoticeHistory;

use super::at_home::{execute, natively, spread, supervised};
use super::plan::Plan;
use super::queue::{self, Assignment};
use super::{cleaning, devices, gradle, nested, periodic, preflight, remedies, retry, summary, view};
use crate::config::{Settings, Source, Target};
use crate::contact::choice::resolve_for_job;
use crate::failure::Failure;
use crate::project::{Checkout, git, proposal};
use crate::sys::process::set_variable;

/// Tells a contained or detached job the name of its node.
pub const NODE_VARIABLE: &str = "AFIELD_NODE";

/// Returns only if the job fails to start.
pub fn start(plan: &Plan) -> Result<u8, Failure> {
    plan.absence.iter().for_each(print_notice);
    if let Some(root) = plan.project.as_ref().filter(|_| plan.container.is_some())
        && let Some(text) = gradle::warning(&plan.command, root, &NoticeHistory::new(&plan.settings.state))
    {
        print_notice(text);
    }

    preflight::before_job(plan)?;
    let settings = &match plan.picks_node {
        true => resolve_for_job(plan.settings.clone())?,
        false => plan.settings.clone(),
    };
    periodic::begin(plan, settings)?;
    let mut view = view::prepare(plan.view.clone(), &plan.layers, settings, &plan.needs.base)?;
    let mut reporting = plan.reports.open(settings.spread.value)?;

    if settings.spread.value {
        if plan.queue.is_some() {
            let queued_at = Instant::now();
            // Capacity on any machine is enough, since the command itself runs at home.
            queue::await_turn(plan, settings)?;
            reporting.queued = queued_at.elapsed();
        }
        renew_stale_sources(settings)?;
        return spread(plan, reporting);
    }

    reporting.summarize = Some(summary::lines);
    let (target, name) = place(plan, settings, &mut view)?;
    let (place, instances) = match target {
        Target::Node(place) => (place, 1),
        Target::Any(place, count) => (place, count),
        Target::Home => {
            renew_stale_sources(settings)?;
            if !plan.reports.summary {
                return Err(natively(&plan.command));
            }
            let supervised = supervised(Vec::new(), reporting, plan);
            let Err(error) = afield_supervisor::supervise(supervised, || execute(&plan.command));
            return Err(Failure::internal(error));
        }
    };

    let node = NamedNode { place, name };
    let job = job(plan, settings, view, node.clone(), instances)?;
    if !plan.reports.summary {
        return run(job, plan, settings);
    }

    // The job's first process may come home, so only a parent sees its end.
    let supervised = Spread {
        verbose: false,
        ..supervised(vec![node], reporting, plan)
    };
    let Err(error) = afield_supervisor::supervise(supervised, || {
        run(job, plan, settings).unwrap_or_else(|failure| {
            print_notice(&failure);
            failure.code
        })
    });
    Err(Failure::internal(error))
}

/// Chooses the job's machine, which may mean waiting in the queue, and adds its devices and directories to `view`.
fn place(plan: &Plan, settings: &Settings, view: &mut View) -> Result<(Target, String), Failure> {
    let assigned = match plan.queue {
        _ if !plan.view.devices.is_empty() => devices::place(plan)?,
        Some(_) => queue::await_turn(plan, settings)?,
        None => Assignment::new(settings.target()?, &settings.on.value, plan.view.devices.clone()),
    };
    let (target, name) = (assigned.target, assigned.name);
    view.devices = assigned.devices;
    plan.needs.add_to(view, settings.saved_directories(&name))?;

    if settings.on.source == Source::Default && matches!(target, Target::Home | Target::Node(Place::Embedded))
    {
        settings.allow_home()?;
        note_local(plan);
    }
    let (target, name) = match target {
        // Only a node can apply layers.
        Target::Home if !view.is_plain() => (Target::Node(Place::Embedded), "embedded".to_owned()),
        target => (target, name),
    };
    if plan.gpus.is_some() {
        (view.devices.gpus, view.devices.is_optional) = (plan.gpus, true);
    }
    Ok((target, name))
}

/// Sets the job's variables, and returns what its deputy needs.
fn job(
    plan: &Plan,
    settings: &Settings,
    mut view: View,
    node: NamedNode,
    instances: u32,
) -> Result<Job, Failure> {
    view::share_temporary(settings, std::iter::once(&node.place))?;
    git::cross_mount_points(&view.resources);

    // This may make home's directories, which the container's settings describe.
    let volumes = cleaning::prepare(plan)?;
    let description = describe(plan, &node.name)?;
    let mut containment =
        (plan.container.as_ref()).map(|it| it.containment(&mut view, plan.project.as_deref(), description));
    if let Some(containment) = &mut containment {
        containment.keeps_tmpdir = plan.keeps_tmpdir;
        containment.is_shell = plan.is_shell;
    }
    let has_checkpoints = plan.periodic.checkpoint_every.is_some();

    Ok(Job {
        containment,
        remedies: remedies::of(plan, &view),
        view,
        program: None,
        command: plan.command.clone(),
        place: node.place,
        place_name: node.name,
        is_named: plan.queue.is_some() || settings.on.is_explicit(),
        supervisor: None,
        instances,
        verbose: settings.verbose.value,
        stay: plan.stay,
        allows_lost_workers: plan.allows_lost_workers,
        holdings: Some(Holdings {
            directories: held_directories(&plan.own).map(Into::into).collect(),
        }),
        download: plan.download.clone(),
        copies: plan.copies.clone(),
        project_volumes: (plan.project.as_ref())
            .filter(|_| !plan.project_volumes.is_empty() || !plan.copies.is_empty())
            .map(|root| ProjectVolumes {
                root: root.into(),
                targets: plan.project_volumes.iter().map(Into::into).collect(),
            }),
        needs_clock: !plan.project_volumes.is_empty(),
        volumes,
        wants_advice: !plan.reports.quiet && io::stderr().is_terminal(),
        rerun: (plan.retries > 0 || has_checkpoints).then(|| Policy {
            automatic: has_checkpoints,
            retries: plan.retries,
            store: Some(settings.store()),
        }),
        runtime: settings.runtime(),
        agent_arguments: Some(settings.options.agent_arguments()),
    })
}

/// Describes a contained job on `node` to the commands within it.
fn describe(plan: &Plan, node: &str) -> Result<Vec<u8>, Failure> {
    plan.container
        .as_ref()
        .map_or(Ok(Vec::new()), |it| nested::describe(plan, it, node))
}

/// Starts `job` on its node, or wherever a failure sends it instead.
fn run(mut job: Job, plan: &Plan, settings: &Settings) -> Result<u8, Failure> {
    let candidates = retry::prepare(&job, settings)?;
    loop {
        if job.containment.is_some() {
            set_variable(NODE_VARIABLE, &job.place_name);
        }
        match afield_deputy::run::run(&job) {
            AlternativeStart::Again(lost) if job.view.devices.is_required() => {
                retry::run_again_with_devices(job, &candidates, plan, lost.why);
            }
            AlternativeStart::Again(lost) => {
                retry::run_again(&job, &candidates, settings, lost.why);
                return Err(natively(&job.command));
            }
            AlternativeStart::ClockAhead(why) => {
                refuse_builds(plan, &why)?;
                job.needs_clock = false;
            }
            AlternativeStart::Outlasted(volumes) => {
                cleaning::decide(plan, &job.place_name, &volumes, &mut job.volumes)?;
            }
            AlternativeStart::Requeue => {
                let assigned = devices::place(plan)?;
                if let Target::Node(place) = assigned.target {
                    view::share_temporary(settings, std::iter::once(&place))?;
                    (job.place, job.place_name, job.view.devices) = (place, assigned.name, assigned.devices);
                    plan.needs
                        .add_to(&mut job.view, settings.saved_directories(&job.place_name))?;
                    if let Some(containment) = &mut job.containment {
                        containment.description = describe(plan, &job.place_name)?;
                    }
                }
            }
        }
    }
}

/// Fails if the project has a build directory as a volume, on a node whose clock is ahead. The search is too slow for every job.
fn refuse_builds(plan: &Plan, why: &str) -> Result<(), Failure> {
    let Some(root) = &plan.project else {
        return Ok(());
    };
    let builds = proposal::build_directories(root, &plan.project_volumes);
    let names = Vec::from_iter(builds.iter().map(|path| shown_path(path)));
    let options = Vec::from_iter(
        builds
            .iter()
            .map(|path| format!("--node-volume {}", shell_word(path))),
    );
    if builds.is_empty() {
        return Ok(());
    }
    Err(failure!(
        "{why}, so a build in {} would miss your edits: {}, or accept that with `{}`",
        names.join(", "),
        Skew::REMEDY,
        options.join(" ")
    ))
}

/// Adds the repositories of the linked worktrees among a job's `own` directories. Only one named `.git` is recognized as git's.
fn held_directories(own: &[PathBuf]) -> impl Iterator<Item = PathBuf> {
    let worktrees = own
        .iter()
        .filter_map(|it| Checkout::at(it))
        .filter(Checkout::is_linked);
    let repositories = worktrees
        .map(|it| it.repository)
        .filter(|it| it.ends_with(".git"));
    own.iter().cloned().chain(repositories)
}

/// Tells a user who has saved nodes that the job uses none of them.
fn note_local(plan: &Plan) {
    let has_nodes = || plan.settings.spread_nodes().is_ok_and(|nodes| !nodes.is_empty());
    if !plan.reports.quiet && io::stderr().is_terminal() && has_nodes() {
        let ways = match plan.is_shell {
            true => "`afield shell NAME`",
            false => "`--on any`, `--on NAME` or `--spread`",
        };
        print_notice(format!(
            "computing on this machine, because no node was chosen; use a saved node with {ways}"
        ));
    }
}

/// Lets a job that starts at home see the edits that an earlier one has missed. The agent does that for the others.
fn renew_stale_sources(settings: &Settings) -> Result<(), Failure> {
    let notice =
        afield_agent::renew_recorded(&StaleReads::new(&settings.store())).map_err(Failure::internal)?;
    notice.into_iter().for_each(print_notice);
    Ok(())
}
