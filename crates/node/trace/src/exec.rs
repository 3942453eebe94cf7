//! Handles a guest's successful `execve`.
//!
//! The node's kernel executes the call. The node then reports the new program's name and arguments to home.
//! The deputy adopts them, so that `ps` at home shows the program.

use std::io;

use afield_abi::rendezvous::EXECUTE_AT_HOME;
use afield_context::Context;
use afield_guests::status::{arguments_of, digest, name_of};
use afield_linux::arch::{Registers, nr};
use afield_linux::{Errno, Pid, ptrace};
use afield_tree::Tree;
use tracing::debug;

use crate::log_send_error;

/// Repeats an `execve` that failed because the program can run only at home. The syscall supervisor then moves
/// the guest there instead of letting the call proceed.
pub(crate) fn repeat_at_home(context: &Context, tid: Pid, mut registers: Registers) -> io::Result<()> {
    let is_exec = matches!(registers.system_call(), Some(nr::EXECVE | nr::EXECVEAT));
    if !is_exec || registers.result() != EXECUTE_AT_HOME.negated() {
        return Ok(());
    }

    if let Some(thread) = context.guests.lock().thread_mut(tid) {
        // The flag is still set if the repeated call was not intercepted, like an `execveat` of a path.
        thread.executes_at_home = !thread.executes_at_home;
        registers = match thread.executes_at_home {
            true => registers.before_call(),
            false => registers.with_result(Errno::ENOEXEC.negated()),
        };
    }
    ptrace::set_registers(tid, &registers)
}

/// Applies `--portable` to a guest that has executed a program.
pub(crate) fn hide_cpu_features(tid: Pid) {
    ptrace::log_failure(tid, "hiding CPU features", afield_image::hide_features(tid));
}

/// Gives a spread job's module to a guest that has executed Python.
pub(crate) fn add_python_module(context: &Context, tid: Pid, pid: Pid) {
    let module = context
        .guests
        .lock()
        .process(pid)
        .and_then(|process| process.python_module.clone());
    if let Some(directory) = module {
        ptrace::log_failure(
            tid,
            "adding Python's module",
            afield_image::python::add_module(tid, &directory),
        );
    }
}

/// Resets what the registry knows about a guest's former program.
pub(crate) fn begin_program(context: &Context, pid: Pid) {
    if let Some(process) = context.guests.lock().process_mut(pid) {
        process.executed = true;
        process.sigchld.executed();
        process.earlier_statistics = None;
        process.is_parted_from_pipes = false;
        // The new program has not seen the numbers of a former node.
        process.devices.iter_mut().for_each(Vec::clear);
    }
}

/// Records a guest's new program and reports it to home. Returns its command line.
pub(crate) fn report_program(context: &Context, tree: &Tree, tid: Pid, pid: Pid) -> Vec<u8> {
    let program = tree.inode_of(tid, "exe").unwrap_or(0);
    let (Some(name), Ok(arguments)) = (name_of(tid), arguments_of(tid)) else {
        debug!("{pid} has ended");
        return Vec::new();
    };

    let is_build_step = arguments
        .split(|byte| *byte == 0)
        .next()
        .is_some_and(afield_programs::is_build_step);
    if let Some(process) = context.guests.lock().process_mut(pid) {
        process.title = digest(&arguments);
        process.build_step = is_build_step.then_some(process.build_step.unwrap_or(pid));
    }
    context.facts.executed(pid, context.is_privileged());
    log_send_error(context.home.exec(pid, program, name, arguments.clone()));
    arguments
}

/// Reports the command of a contained job as the program of its relay.
pub(crate) fn report_command(context: &Context, pid: Pid, program: &[u8], arguments: &[Vec<u8>]) {
    const NAME_BYTES_MAX: usize = 15;
    const TITLE_BYTES_MAX: usize = 4096;

    let name = program
        .rsplit(|byte| *byte == b'/')
        .take(1)
        .flatten()
        .take(NAME_BYTES_MAX);
    let title = arguments
        .iter()
        .flat_map(|argument| argument.iter().chain(&[0]))
        .take(TITLE_BYTES_MAX);
    log_send_error(
        context
            .home
            .exec(pid, 0, name.copied().collect(), title.copied().collect()),
    );
}
