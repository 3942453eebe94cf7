//! Decides which programs are placed on one machine together with their descendants.
//!
//! A *driver*, such as `cc`, runs a few programs one after another. If the driver runs on a node, its
//! intermediate files stay there, and home need not run its short-lived children. A build tool, in contrast,
//! must stay at home so that its children can use several machines.
//!
//! Compilers are known to be drivers. Other drivers are recognized by their behaviour in the current job.
//! That finding is not saved for later jobs, because a mistake would confine a whole build to one node.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use afield_programs::Role;

use super::{LONG, Placement, PlacementReason, Planner, Site, Ticket, TrackedProgram};
use crate::{CpuMatch, Program, RunUsage};

/// Maximum number of descendants in a process tree that is placed as one unit. A small tree, such as `cc` and
/// its children, runs best on a single machine.
const DESCENDANTS_MAX: u32 = 8;

/// Number of runs needed to learn that a program behaves like `cc`. Such a program runs a few children one
/// after another, so the planner places it and its children on one machine.
const RUNS_MIN: u32 = 2;

/// Maximum number of entries in each table of [`Drivers`]. Those tables record which programs are placed
/// together with their children.
const ENTRIES_MAX: usize = 4096;

/// Records which of a job's programs behave like the compiler driver `cc`. Such a program runs a few children
/// one after another, so it and its children can be placed on one machine.
#[derive(Debug, Default)]
pub(super) struct Drivers {
    /// Counts, for each command, the runs in which it executed a few children one after another, as `cc`
    /// does. After enough such runs, the command and its children are placed on one machine. The key is
    /// `Program::kind`, a hash that similar command lines share.
    runs: HashMap<u64, u32>,
    /// The names of programs that must not be scheduled as one unit with their descendants.
    rejected: HashSet<String>,
}

impl Drivers {
    fn reject(&mut self, program: &Program) {
        self.runs.remove(&program.kind());
        if self.rejected.len() < ENTRIES_MAX {
            self.rejected.insert(program.name().to_owned());
        }
    }
}

/// A running program's parent, and a summary of its descendants.
#[derive(Debug, Default)]
pub(super) struct Family {
    parent: Option<Ticket>,
    children: u32,
    running_children: u32,
    descendants: u32,
    /// The CPU time and peak memory of the program's finished descendants. The CPU time is scaled to the
    /// speed of home's CPU.
    usage: RunUsage,
    /// Whether the program's descendants should be placed separately, instead of together with the program.
    /// This is set, for example, if they ran in parallel or the user pinned one of them.
    is_divided: bool,
}

impl Planner {
    /// Chooses a machine for `program`, which the running program `parent` is launching directly or
    /// indirectly. Records `program` as a child of `parent`.
    pub fn place_child(&mut self, program: Program, parent: Ticket, now: Duration) -> Placement {
        let Some(followed) = self.tickets.get(&parent.0) else {
            return self.place(program, now);
        };
        let is_step = followed.program.is_driver;
        // A parent that has hardly computed is about to wait, and leaves its CPU to the child.
        if is_step || followed.last_sample.0 * 4 <= now.saturating_sub(followed.placed_at) {
            self.set_home_share(parent, 0);
        }
        let is_special = self.is_pinned(program.name())
            || is_general_launcher(program.name())
            || self.profiles.required_cpu(&program) != CpuMatch::Other
            || program.is_compiler;
        let placement = self.place(program, now);
        self.keep_for_children(parent, now);
        if is_step {
            self.set_home_share(placement.ticket, 1000);
        }
        if let [Some(followed), Some(child)] = self.tickets.get_disjoint_mut([&parent.0, &placement.ticket.0])
        {
            child.family.parent = Some(parent);
            let family = &mut followed.family;
            family.is_divided |= is_special
                || family.running_children > 0
                || matches!(
                    placement.why,
                    PlacementReason::Shares | PlacementReason::ExecutesAtHome
                );
            family.children = family.children.saturating_add(1);
            family.descendants = family.descendants.saturating_add(1);
            family.running_children += 1;
        }
        placement
    }

    /// Records how many descendants a finished program had on its node, and their resource usage. `can_rerun`
    /// says whether afield could have rerun the program if the node had failed.
    pub fn record_descendants(&mut self, ticket: Ticket, count: u32, usage: &RunUsage, can_rerun: bool) {
        if let Some(followed) = self.tickets.get_mut(&ticket.0) {
            followed.family.descendants = count;
            followed.family.is_divided |= count > 0 && !can_rerun;
            followed.remote_descendants = *usage;
        }
    }

    /// Returns whether a program and its descendants are scheduled as one unit. Such a unit, for example `cc`
    /// and its children, gets one machine and one cost estimate.
    pub(super) fn is_driver(&self, program: &Program) -> bool {
        if program.is_compiler {
            // The steps are placed separately if the user has pinned one of them but not the driver.
            return self.is_pinned(program.name())
                || !Role::CompilerStep.names().any(|step| self.is_pinned(step));
        }
        self.drivers.runs.get(&program.kind()) >= Some(&RUNS_MIN)
            && !self.drivers.rejected.contains(program.name())
    }

    /// Adds a finished program's resource usage to its averages and to its parent's totals. `own` is that
    /// usage, excluding descendants that were scheduled separately.
    ///
    /// Also decides whether to schedule the program and its descendants as one unit in future.
    pub(super) fn learn_tree(&mut self, followed: TrackedProgram, own: &RunUsage) {
        let TrackedProgram {
            mut program, family, ..
        } = followed;
        let whole = own.with(&family.usage);
        let is_divided = family.is_divided || family.descendants > DESCENDANTS_MAX;
        if let Some(parent) = self.leave_parent(&family) {
            parent.usage = parent.usage.with(&whole);
            parent.descendants = parent.descendants.saturating_add(family.descendants);
            parent.is_divided |= is_divided;
        }
        self.profiles
            .learn(&program, if program.is_driver { &whole } else { own });
        if is_divided {
            self.drivers.reject(&program);
        } else if !program.is_driver
            && family.children >= 2
            && whole.cpu >= LONG
            // Any other driver could not run again if its node were lost.
            && afield_programs::is_build_step(program.name().as_bytes())
            && self.drivers.runs.len() < ENTRIES_MAX
        {
            let runs = self.drivers.runs.entry(program.kind()).or_default();
            *runs = runs.saturating_add(1);
            program.is_driver = true;
            self.profiles.learn_usage(&program, &whole);
        }
    }

    /// Decrements a parent program's count of running children when one child ends. `family` belongs to the
    /// child. Returns the parent's `Family`, or `None` if the scheduler is not tracking the parent.
    pub(super) fn leave_parent(&mut self, family: &Family) -> Option<&mut Family> {
        let parent = family.parent?;
        let followed = self.tickets.get_mut(&parent.0)?;
        followed.family.running_children -= 1;
        // A driver keeps its CPU between two steps.
        if followed.program.is_driver && followed.family.running_children == 0 {
            self.set_home_share(parent, 1000);
        }
        self.tickets
            .get_mut(&parent.0)
            .map(|followed| &mut followed.family)
    }

    fn is_pinned(&self, name: &str) -> bool {
        self.pins
            .stay
            .iter()
            .chain(&self.pins.go)
            .any(|pinned| pinned == name)
    }

    /// Sets a program's assumed CPU load at home, in thousandths of a CPU. The value applies until the
    /// program's CPU use is next measured.
    fn set_home_share(&mut self, ticket: Ticket, share: u32) {
        if let Some(followed) = self.tickets.get_mut(&ticket.0)
            && followed.site == Site::Home
        {
            self.home.taken = self.home.taken.saturating_sub(followed.share) + share;
            followed.share = share;
        }
    }
}

/// Returns whether a program stays at home even on its first run. On a node, it would confine all programs
/// that it starts to that node.
pub(super) fn is_known_launcher(name: &str) -> bool {
    Role::BuildTool.includes(name) || Role::CpuCounter.includes(name) || Role::Wrapper.includes(name)
}

fn is_general_launcher(name: &str) -> bool {
    let name = name.trim_end_matches(|letter: char| letter.is_ascii_digit() || letter == '.');
    is_known_launcher(name) || Role::Interpreter.includes(name)
}
