//! Follows an `execve` from its seccomp notification until the program runs at home or has been sent to a node.

use std::ffi::{CString, OsStr};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::time::Instant;

use afield_linux::arch::nr;
use afield_linux::arch::portable;
use afield_linux::ptrace::{self, Resume};
use afield_linux::seccomp::{self, Answer, Notification};
use afield_linux::{Pid, pidfd};
use afield_loader::alignment;
use afield_programs::Role;
use afield_proto::print_notice;
use afield_sched::{Program, Ticket};

use super::{Step, Supervisor, Traced};
use crate::jobs::parallel;
use crate::order::SUBCOMMAND;
use crate::placing::{Choice, Placer};
use crate::redirect::TRACE_OPTIONS;
use crate::report::Reason;
use crate::servers::Tool;
use crate::sys;
use crate::{caller, redirect};

impl Supervisor {
    /// Handles one notification from a seccomp listener.
    pub(super) fn handle_notification(&mut self, listener: usize) -> io::Result<()> {
        let call = match seccomp::Listener(&self.listeners[listener].file).read() {
            Ok(call) => call,
            // The caller is no longer waiting.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINTR)) => return Ok(()),
            Err(error) => return Err(error),
        };
        if let Some(broker) = &self.broker
            && broker.serve(self.listeners[listener].file.as_fd(), &call, |text| {
                print_notice(text)
            })
        {
            return Ok(());
        }

        let mut answer = Answer::Continue;
        match call.number as u32 {
            nr::SCHED_GETAFFINITY => match self.answer_affinity(&call) {
                Ok(given) => answer = given,
                Err(error) => tracing::debug!("the CPU count for thread {}: {error}", call.tid),
            },
            nr::SCHED_SETAFFINITY => match self.answer_pinning(&call) {
                Ok(given) => answer = given,
                Err(error) => tracing::debug!("the CPU mask of thread {}: {error}", call.tid),
            },
            nr::EXECVE | nr::EXECVEAT if self.delay(listener, &call) => return Ok(()),
            nr::EXECVE | nr::EXECVEAT => self.handle_exec(&call),
            nr::MMAP => self.handle_mapping(&call),
            _ => self.account(&call),
        }
        crate::filter::answer_call(&self.listeners[listener].file, call.id, answer);
        Ok(())
    }

    fn handle_mapping(&mut self, call: &Notification) {
        if call.arguments[4] as i32 == -1 {
            self.has_lost_worker |= self.context.runs_own_program(call.tid) == Some(true);
            return;
        }
        // The processes of a jailed job keep their semaphores with them.
        if self.spread.jail.is_some() {
            return;
        }

        let handled = std::fs::metadata(format!("/proc/{}/exe", call.tid)).and_then(|program| {
            // A deputy makes this call only to report that its guest is lost.
            match self.context.is_own_program(&program) {
                true => self.abandoned.add(call.tid, call.arguments[4] as u32),
                false => self.semaphores.handle_mapping(call.tid, call.arguments[4] as u32),
            }
        });
        if let Err(error) = handled {
            tracing::debug!("a semaphore of thread {}: {error}", call.tid);
        }
    }

    /// Handles an intercepted `wait4` or `getrusage`, so that its result includes the resources that children
    /// used on nodes.
    fn account(&mut self, call: &Notification) {
        // Deputies do their own accounting.
        if self.context.runs_own_program(call.tid) == Some(false) {
            self.handle_agent_messages();
            self.accounting.intercept(call);
        }
    }

    pub(super) fn handle_exec(&mut self, call: &Notification) {
        let Some(caller::Invocation {
            path,
            program,
            file,
            command,
        }) = caller::program(call, |program| self.placing.considers_files(program))
        else {
            return;
        };
        // Ignore afield itself: a migrating process executes it to become a deputy.
        if self.context.is_own_program(&file) {
            return;
        }
        // Newer versions have file capabilities instead of a set-user-ID bit.
        let is_snap = path.ends_with(b"/snap-confine");
        if !self.warned_setuid
            && (is_snap || caller::gains_privilege(&file))
            && sys::is_without_new_privileges(call.tid)
        {
            self.warned_setuid = true;
            let path = String::from_utf8_lossy(&path);
            print_notice(match is_snap {
                true => format!("{path} {}", afield_programs::SNAP_ADVICE),
                false => format!(
                    "{path}: programs that change the user do not work below `run --spread`; run it before or after"
                ),
            });
        }
        let (process, end) = match pidfd::open(call.tid) {
            Ok(end) => (call.tid, end),
            _ => {
                // The caller is not its process's main thread.
                let Some(process) = caller::process_of(call.tid) else {
                    return;
                };
                let Ok(end) = pidfd::open(process) else {
                    return;
                };
                (process, end)
            }
        };
        if let Some(question) = self.question_in(call) {
            return self.place_again(call, question, program, end);
        }
        let came_back = call.number as u32 == nr::EXECVE && call.arguments[3] == !self.bypass_token;
        if !came_back && self.is_coming_home(process) {
            return;
        }

        // The thread may still be traced from an earlier `execve` that failed.
        if let Some(traced) = self.traced.get_mut(&call.tid) {
            traced.step = Step::Detaching;
        }
        if portable::needs_tracer() || self.may_need_module(call.tid, &path) {
            self.trace(call.tid, Step::Staying);
        }
        if came_back {
            return self.handle_fallback(process, call);
        }

        self.finish_unsampled();
        let before = self.finish(process);
        if !self.running.has_capacity() {
            return;
        }
        let (ticket, node, reason) = self.place(path, program, process, call.tid);
        self.report.placed(process, command, node, reason);
        if self.running.begin(process, ticket, node, before, end).is_err() {
            self.placing.forget(ticket);
        }
    }

    /// Chooses the machine for a program that is about to be executed. If that is a node, starts tracing the
    /// calling thread in order to send the program there.
    fn place(
        &mut self,
        path: Vec<u8>,
        program: Program,
        process: Pid,
        thread: Pid,
    ) -> (Ticket, Option<usize>, Reason) {
        self.placing.sample_home_load(|| self.running.computing_here());
        let tool = Tool::of_client(program.name()).filter(|_| self.shares_servers());
        if let Some(tool) = tool.filter(|tool| !self.checked_tools.contains(&tool.name)) {
            self.checked_tools.push(tool.name);
            if let Some(advice) = tool.advice() {
                print_notice(advice);
            }
        }
        let count = Role::GnuParallel
            .includes(program.name())
            .then(|| self.job_count(thread))
            .flatten();

        // A client on a node would start its server there.
        let stays = tool.is_some() || process == self.child;
        if program.is_compiler {
            self.await_nodes(Placer::connect_time_left);
        } else if !stays && self.placing.is_pinned_to_nodes(&program) {
            self.await_nodes(Placer::pinned_time_left);
        }

        let needs_node = self.needs_node(&program);
        let Choice {
            ticket,
            mut node,
            reason,
        } = self.placing.place(program, self.running.ancestor_of(process));
        if needs_node
            && matches!(
                reason,
                Reason::NoCapacity | Reason::Short | Reason::Estimated { .. }
            )
        {
            node = node.or_else(|| self.placing.send_anywhere(ticket));
        }
        if stays && node.is_some() {
            self.placing.stayed(ticket);
        }
        let Some(node) = node.filter(|_| !stays) else {
            if let Some(count) = count {
                self.trace(thread, Step::Sizing { path, count });
            }
            let reason = match tool {
                Some(_) => Reason::BuildClient,
                None if stays => Reason::FirstProcess,
                None => reason,
            };
            return (ticket, None, reason);
        };
        // A process that already has another tracer stays at home.
        if self.context.matches(thread)
            && caller::has_room_for_deputy(thread)
            && self.trace(thread, Step::Executing { path, node })
        {
            return (ticket, Some(node), reason);
        }
        self.placing.stayed(ticket);
        (ticket, None, Reason::TiedToHome)
    }

    /// Has `thread` stop after its `execve`. Returns `false` if it cannot be traced.
    fn trace(&mut self, thread: Pid, step: Step) -> bool {
        let is_traced = self.traced.contains_key(&thread) || ptrace::seize(thread, TRACE_OPTIONS).is_ok();
        if is_traced {
            self.traced.insert(
                thread,
                Traced {
                    step,
                    since: Instant::now(),
                },
            );
        }
        is_traced
    }

    /// Handles a program that failed to start on its node and falls back to home.
    fn handle_fallback(&mut self, process: Pid, call: &Notification) {
        let why = caller::read_string(call.tid, call.arguments[4]).unwrap_or_default();
        let Some(running) = self.running.get_mut(process) else {
            return;
        };
        if let Some(node) = running.node.take() {
            self.placing.stayed(running.ticket);
            self.placing.refused(node);
            self.report.stayed(process, Reason::Refused);
            self.warn_unusable(node, &String::from_utf8_lossy(&why));
        }
    }

    /// Handles a ptrace stop of one of the job's processes at home.
    ///
    /// If the process has just executed a program that should run on a node, it is made to execute afield
    /// instead. afield then starts the program on that node.
    pub(super) fn handle_ptrace_stop(&mut self, pid: Pid, status: i32) {
        let Some(traced) = self.traced.get(&pid) else {
            return;
        };
        let signal = libc::WSTOPSIG(status);
        let outcome = match (status >> 16, &traced.step) {
            (libc::PTRACE_EVENT_EXEC, Step::Redirected(_)) => {
                self.traced.remove(&pid);
                ptrace::detach(pid, 0)
            }
            (libc::PTRACE_EVENT_EXEC, Step::Sizing { path, count }) => {
                if let Err(error) = parallel::set_default(pid, path, *count) {
                    tracing::debug!("the CPU count for process {pid}: {error}");
                }
                self.traced.remove(&pid);
                ptrace::detach(pid, 0)
            }
            (libc::PTRACE_EVENT_EXEC, Step::Executing { path, node }) => {
                let (given, node) = (path.clone(), *node);
                self.redirect(pid, &given, node)
            }
            (libc::PTRACE_EVENT_EXEC, Step::Staying | Step::Detaching) => {
                self.traced.remove(&pid);
                self.prepare_at_home(pid);
                // The `execve` took too long to be redirected.
                if self
                    .running
                    .get(pid)
                    .is_some_and(|running| running.node.is_some())
                {
                    self.mark_at_home(pid);
                }
                ptrace::detach(pid, 0)
            }
            (ptrace::EVENT_STOP, _) if signal != libc::SIGTRAP => ptrace::resume(pid, Resume::Listen, 0),
            (ptrace::EVENT_STOP, Step::Detaching) => {
                self.traced.remove(&pid);
                ptrace::detach(pid, 0)
            }
            (0, Step::Redirected(undo)) if signal == libc::SIGTRAP => {
                let outcome = redirect::restore(pid, undo).and_then(|()| {
                    self.prepare_at_home(pid);
                    ptrace::detach(pid, 0)
                });
                self.traced.remove(&pid);
                self.mark_at_home(pid);
                outcome
            }
            (0, _) => ptrace::resume(pid, Resume::Run, signal),
            _ => ptrace::resume(pid, Resume::Run, 0),
        };
        if outcome.is_err() {
            // The tracee was killed, and its exit will be reported next.
            let _ = ptrace::detach(pid, 0);
        }
    }

    /// Sends the program that process `pid` has just executed to a node. The process is stopped at its ptrace
    /// exec event. It is patched to execute afield, which then starts the program on the node.
    fn redirect(&mut self, pid: Pid, given: &[u8], node: usize) -> io::Result<()> {
        let Some(traced) = self.traced.get_mut(&pid) else {
            return Ok(());
        };
        let order = self.nodes.get(node).map(|node| node.order.clone());
        // Prefer the path that the process passed, since it determines the command name (`python3` is a
        // symlink). For a script, only `exe` names the interpreter.
        let link = |name| std::fs::read_link(format!("/proc/{pid}/{name}")).ok();
        let given = link("cwd").map(|directory| directory.join(OsStr::from_bytes(given)));
        let path = [given, link("exe")]
            .into_iter()
            .flatten()
            .find(|path| is_file_of(path, pid))
            .and_then(|path| CString::new(path.into_os_string().as_bytes()).ok());
        if let (Some(order), Some(path), Ok(word)) = (order, path, CString::new(SUBCOMMAND))
            && !crate::ties::must_start_here(pid)
            && alignment::can_start(path.as_bytes(), self.placing.page_bytes(node))
            && let Ok(undo) = redirect::redirect(
                pid,
                &self.program,
                &[c"afield".to_owned(), word, order, path],
                self.bypass_token,
            )
        {
            traced.step = Step::Redirected(Box::new(undo));
            return ptrace::resume(pid, Resume::Run, 0);
        }
        self.traced.remove(&pid);
        self.mark_at_home(pid);
        self.prepare_at_home(pid);
        ptrace::detach(pid, 0)
    }

    /// Prepares a process that is stopped after its `execve` and stays at home.
    fn prepare_at_home(&self, pid: Pid) {
        ptrace::log_failure(pid, "hiding CPU features", afield_image::hide_features(pid));
        self.give_module(pid);
    }
}

/// Returns whether `path` refers to the executable of process `pid`.
fn is_file_of(path: &std::path::Path, pid: Pid) -> bool {
    let executed = rustix::fs::stat(format!("/proc/{pid}/exe"));
    let found = rustix::fs::stat(path);
    matches!((executed, found), (Ok(one), Ok(other)) if (one.st_dev, one.st_ino) == (other.st_dev, other.st_ino))
}
