//! Waits in the job queue, for `afield run --queue`.

use std::io::Write;
use std::time::Duration;

use afield_link::contain::ProjectRoot;
use afield_link::devices::DeviceRequest;
use afield_proto::notice::{self, LINE_BREAK};
use afield_proto::place::NamedNode;
use afield_proto::queue::{Position, QueueRequest, QueueStatus};
use afield_proto::{client, progress};
use afield_text::counted;

use super::plan::Plan;
use crate::config::{Settings, Source, Target};
use crate::contact::Agent;
use crate::failure::Failure;
use crate::output::show_progress;

/// Waits in the queue until there is capacity for the job, and returns where to run it. `settings` name its node.
pub fn await_turn(plan: &Plan, settings: &Settings) -> Result<Assignment, Failure> {
    let is_named = settings.on.source != Source::Default;
    let computes_at_home = settings.scheduling.compute_at_home.value;
    let (places, home_helps) = if settings.spread.value {
        (settings.spread_nodes()?, computes_at_home)
    } else if settings.is_choice() {
        (settings.any_places()?, false)
    } else {
        match settings.target()? {
            Target::Home => (Vec::new(), true),
            target if is_named => (target.places(&settings.on.value), false),
            _ => match settings.places(&[])? {
                places if places.is_empty() => {
                    settings.allow_home()?;
                    (vec![NamedNode::embedded()], false)
                }
                places => (places, computes_at_home),
            },
        }
    };
    Agent::of(settings).start_for_job()?;
    wait(plan, places, home_helps)
}

/// The machine on which a job starts.
pub struct Assignment {
    pub target: Target,
    pub name: String,
    /// The devices to request from that machine.
    pub devices: DeviceRequest,
}

impl Assignment {
    pub fn new(target: Target, name: &str, devices: DeviceRequest) -> Self {
        Self {
            target,
            name: name.to_owned(),
            devices,
        }
    }

    pub fn to_node(node: NamedNode, devices: DeviceRequest) -> Self {
        Self::new(Target::Node(node.place), &node.name, devices)
    }
}

/// Returns the error for a `request` that no node can satisfy. `reasons` holds each node's name and reason.
pub fn unavailable(request: &DeviceRequest, reasons: &[(String, String)]) -> Failure {
    let mut text = format!("no node can lend {request}:");
    for (node, why) in reasons {
        text += &format!("{LINE_BREAK}  {node}: {why}");
    }
    Failure::internal(text)
}

/// Waits in the job queue until the job may start on one of the nodes in `places`, or at home if
/// `home_helps` is set. The agent must be running.
pub fn wait(plan: &Plan, places: Vec<NamedNode>, home_helps: bool) -> Result<Assignment, Failure> {
    let (settings, devices) = (&plan.settings, &plan.view.devices);
    let words: Vec<_> = plan.command.iter().map(|word| word.to_string_lossy()).collect();
    let request = QueueRequest {
        priority: plan.queue.unwrap_or_default(),
        command: words.join(" "),
        project: plan.project.as_deref().map(ProjectRoot::at),
        nodes: places,
        may_run_at_home: home_helps,
        devices: devices.clone(),
        slice: Some(Duration::from_secs(settings.scheduling.slice_seconds.value))
            .filter(|slice| !slice.is_zero()),
        environment: Vec::new(),
    };
    let mut line = StatusLine::default();
    let turn = client::await_turn(&settings.runtime(), request, |position| line.show(position));
    line.end();
    match turn? {
        QueueStatus::Begin(None) => Ok(Assignment::new(Target::Home, "home", DeviceRequest::default())),
        QueueStatus::Begin(Some(node)) => Ok(Assignment::to_node(node, DeviceRequest::default())),
        QueueStatus::BeginWithDevices { node, devices: names } => {
            let exclusive = DeviceRequest {
                names,
                gpus: None,
                is_exclusive: true,
                ..devices.clone()
            };
            Ok(Assignment::to_node(node, exclusive))
        }
        QueueStatus::Full { limit, lacks_files } => {
            let remedy = match lacks_files {
                true => ", or start the agent with a higher limit on open files (`ulimit -Hn`)",
                false => "",
            };
            Err(failure!(
                "the queue is full ({}): wait until some have started{remedy}",
                counted(limit, "job", "jobs")
            ))
        }
        QueueStatus::NoDevices(reasons) => Err(unavailable(devices, &reasons)),
        QueueStatus::Untracked(error) => Err(failure!(
            "the queue cannot start this job: pidfd_open: {error}; see `afield doctor` and the agent's limit on open files (`ulimit -Hn`)"
        )),
        QueueStatus::Removed | QueueStatus::Waits(..) => {
            Err(failure!("removed from the queue without running"))
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Style {
    /// One line that is updated in place.
    InPlace,
    /// A line at first, and another for each new reason why jobs cannot start.
    Lines,
    /// Only the lines with such a reason.
    Quiet,
}

/// The status display of a queued job.
#[derive(Default)]
struct StatusLine {
    shown: bool,
    /// Whether the cursor is at the end of the line.
    is_unfinished: bool,
    blocked_reason: Option<String>,
}

impl StatusLine {
    fn show(&mut self, position: &Position) {
        let mut stderr = std::io::stderr();
        let style = match afield_home_sys::process::is_in_foreground(&stderr) {
            _ if progress::is_disabled() => Style::Quiet,
            true => Style::InPlace,
            // A background job would overwrite the shell's prompt.
            false => Style::Lines,
        };

        match self.update(position, style) {
            Some(text) if style == Style::InPlace => {
                // Status output is best-effort.
                let _ = stderr.write_all(format!("\r{}\x1b[K", notice::in_place(text)).as_bytes());
            }
            Some(text) => notice::print_notice(text),
            None => {}
        }
    }

    /// Returns what to print for a new position, if anything.
    fn update(&mut self, position: &Position, style: Style) -> Option<String> {
        let mut text = format!("queued (position {} of {})", position.before + 1, position.length);
        let mut is_news = !self.shown && style != Style::Quiet;
        if let Some(trouble) = &position.trouble {
            text += &format!(": {trouble}");
            is_news |= self.blocked_reason.as_ref() != Some(trouble);
            self.blocked_reason = Some(trouble.clone());
        }

        (self.shown, self.is_unfinished) = (true, style == Style::InPlace);
        (is_news || style == Style::InPlace).then_some(text)
    }

    fn end(&self) {
        if self.is_unfinished {
            show_progress("");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_foreground_shows_each_position() {
        let printed = |style| {
            let mut line = StatusLine::default();
            let steps = [
                (2, None),
                (1, None),
                (1, Some("big is down")),
                (0, Some("big is down")),
            ];
            steps.map(|(before, trouble)| {
                let position = Position {
                    before,
                    length: 3,
                    trouble: trouble.map(str::to_owned),
                };
                line.update(&position, style).unwrap_or_default()
            })
        };

        let reason = "queued (position 2 of 3): big is down";
        assert_eq!(printed(Style::Quiet), ["", "", reason, ""]);
        assert_eq!(
            printed(Style::Lines),
            ["queued (position 3 of 3)", "", reason, ""]
        );
        assert_eq!(printed(Style::InPlace)[1], "queued (position 2 of 3)");
    }
}
