//! Starts a job in three steps.
//!
//! 1. [`facts`] looks at what is outside the command line and the settings.
//! 2. [`plan`] resolves all of them into one immutable plan. It has no side effects.
//! 3. [`start`] carries the plan out. It chooses a node if the plan leaves that open, and changes no option.

mod at_home;
mod cleaning;
mod contain;
pub mod detach;
mod devices;
mod facts;
mod fallback;
mod gradle;
mod jupyter;
pub mod nested;
mod password;
pub mod periodic;
mod plan;
mod preflight;
mod project;
mod queue;
mod remedies;
mod resources;
pub mod retry;
mod start;
pub mod storage;
mod summary;
mod temporary;
pub mod view;

use std::cell::LazyCell;

use afield_proto::print_notice;

use crate::cli::{Run, guesses};
use crate::config::{Options, Settings};
use crate::failure::{Failure, about};
use at_home::natively;
use facts::Facts;

/// Implements `afield run`. `options` has those that all commands share.
pub fn run(arguments: &Run, options: Options) -> Result<u8, Failure> {
    if arguments.reports.quiet {
        afield_proto::progress::disable();
    }

    // A command within a job needs no settings, and may be unable to read them.
    let settings = LazyCell::new(|| Settings::of_command(&plan::options(arguments, options)));
    let is_known = |name: &str| name == "any" || settings.as_ref().is_ok_and(|it| it.target_of(name).is_ok());
    if let Some(note) = guesses::node_as_program(&arguments.command, |name| {
        arguments.on.is_none() && is_known(name)
    }) {
        print_notice(note);
    }
    if detach::is_within_job(arguments)? {
        return Err(natively(&arguments.command));
    }
    if nested::is_within_job() {
        if arguments.detach.detach {
            bail!(
                "this command is part of a contained or confined job, which cannot submit a detached one: run it from home"
            );
        }
        nested::check(arguments)?;
        return Err(natively(&arguments.command));
    }

    let settings = settings.as_ref().map_err(Failure::internal)?;
    let facts = Facts::gather(arguments, settings)?;
    let mut notices = project::Notices::default();
    let plan = plan::plan(arguments, settings, &facts, &mut notices);
    notices.print(
        facts.project.as_ref().filter(|_| !arguments.reports.quiet),
        settings,
        arguments.is_shell,
    );

    let plan = plan?;
    if arguments.detach.detach {
        return detach::submit(&plan, arguments);
    }
    if plan.container.is_some() && arguments.jupyter_connection.is_some() {
        jupyter::end_with_parent().map_err(about("cannot watch the process that has started the kernel"))?;
    }
    start::start(&plan)
}
