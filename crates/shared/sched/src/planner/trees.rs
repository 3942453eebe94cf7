//! Decides which programs are placed together with their descendants.
//!
//! A *driver*, such as `cc`, runs a few programs one after another. Sending it to a node keeps the intermediate
//! files there, and saves home the short steps. A build tool must stay at home instead, so that its programs can
//! use several machines. Compilers are known to be drivers. Other programs become drivers by their behaviour in
//! the current job; this is not stored, because a mistake would confine a whole build to one node.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use super::{LONG, Placement, PlacementReason, Planner, Site, Ticket, TrackedProgram};
use crate::{CpuMatch, Program, RunUsage};

/// Maximum number of descendants that a program may have and still be scheduled as one unit with them, as
/// `cc` is.
const DESCENDANTS_MAX: u32 = 8;

/// Number of runs in which a program must behave like `cc`, executing only a few children in sequence, before
/// the planner schedules it as one unit with its children.
const RUNS_MIN: u32 = 2;

/// Maximum number of entries in each table of [`Drivers`], which records the programs to place on one machine
/// with their children.
const ENTRIES_MAX: usize = 4096;

/// Programs that a compiler driver such as `cc` executes. If the user pins one to home or to nodes (`stay` or
/// `go`), they are placed individually rather than with the driver.
const COMPILER_STEPS: &str = "cc1 cc1plus cc1obj cc1objplus f951 as collect2 ld";

/// Build tools, which stay at home even on their first run. If one ran on a node, all programs of its build
/// would run on that node too.
const BUILD_TOOLS: &str = "make gmake bmake ninja samu cmake ctest meson scons cargo go xargs parallel";

/// Shells, interpreters and similar programs whose past runs do not predict what they will execute, even with
/// similar arguments.
const GENERAL_LAUNCHERS: &str = "sh ash bash dash ksh zsh busybox npm node perl python ruby find";

/// Records which of a job's programs run only a few children in sequence, as `cc` does, and can thus be
/// placed on one machine with them.
#[derive(Debug, Default)]
pub(super) struct Drivers {
    /// Number of runs in which a command executed only a few children in sequence, as `cc` does. The key is
    /// `Program::kind`, which similar command lines share.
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
    /// True if the program should not be scheduled as one unit with its descendants, because they ran in
    /// parallel or needed to be placed individually.
    is_divided: bool,
}

impl Planner {
    /// Chooses a machine for a program that a descendant of `parent` is about to execute.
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
        if is_step {
            self.set_home_share(placement.ticket, 1000);
        }
        if let [Some(followed), Some(child)] = self.tickets.get_disjoint_mut([&parent.0, &placement.ticket.0])
        {
            child.family.parent = Some(parent);
            let family = &mut followed.family;
            family.is_divided |=
                is_special || family.running_children > 0 || placement.why == PlacementReason::Shares;
            family.children = family.children.saturating_add(1);
            family.descendants = family.descendants.saturating_add(1);
            family.running_children += 1;
        }
        placement
    }

    /// Records the number and resource usage of the descendants that ran on a node with a program that has
    /// now ended. `can_rerun` says whether afield could have rerun the program after a node failure.
    pub fn record_descendants(&mut self, ticket: Ticket, count: u32, usage: &RunUsage, can_rerun: bool) {
        if let Some(followed) = self.tickets.get_mut(&ticket.0) {
            followed.family.descendants = count;
            followed.family.is_divided |= count > 0 && !can_rerun;
            followed.remote_descendants = *usage;
        }
    }

    /// Returns whether a program and its descendants are scheduled as one unit, with one machine and one cost
    /// estimate, as for `cc`.
    pub(super) fn is_driver(&self, program: &Program) -> bool {
        if program.is_compiler {
            return self.is_pinned(program.name())
                || !COMPILER_STEPS.split(' ').any(|step| self.is_pinned(step));
        }
        self.drivers.runs.get(&program.kind()) >= Some(&RUNS_MIN)
            && !self.drivers.rejected.contains(program.name())
    }

    /// Adds a finished program's resource usage to the program's averages and to its parent's totals. Also
    /// decides whether future runs are scheduled as one unit with their descendants.
    ///
    /// `own` is the program's usage without that of any descendants that were scheduled separately.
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
            && !is_general_launcher(program.name())
            && self.drivers.runs.len() < ENTRIES_MAX
        {
            let runs = self.drivers.runs.entry(program.kind()).or_default();
            *runs = runs.saturating_add(1);
            program.is_driver = true;
            self.profiles.learn_usage(&program, &whole);
        }
    }

    /// Removes a program from its parent's count of running children. Takes the program's own `Family` record
    /// and returns the parent's, if the parent is tracked.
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

    /// Sets the load that a program is assumed to put on home until its CPU use is next measured. `share` is
    /// in thousandths of a CPU.
    fn set_home_share(&mut self, ticket: Ticket, share: u32) {
        if let Some(followed) = self.tickets.get_mut(&ticket.0)
            && followed.site == Site::Home
        {
            self.home.taken = self.home.taken.saturating_sub(followed.share) + share;
            followed.share = share;
        }
    }
}

pub(super) fn is_build_tool(name: &str) -> bool {
    BUILD_TOOLS.split(' ').any(|known| known == name)
}

fn is_general_launcher(name: &str) -> bool {
    let name = name.trim_end_matches(|letter: char| letter.is_ascii_digit() || letter == '.');
    is_build_tool(name) || GENERAL_LAUNCHERS.split(' ').any(|known| known == name)
}
