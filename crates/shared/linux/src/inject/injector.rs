//! Injects system calls into ptrace-stopped threads, and waits for their results.
//!
//! A single call runs by stepping the thread over a `syscall` instruction in its vDSO. A batch runs in a
//! [stub](crate::arch::STUB) in the thread's memory. The caller must restore the thread's registers
//! afterwards.
//!
//! Both methods raise `SIGTRAP`. If that signal is blocked or ignored, the kernel resets its disposition to
//! the default. The signal is therefore left unblocked. If the process ignores `SIGTRAP` or has a synchronous
//! signal pending, the injector uses the slower syscall stops instead.
//!
//! The injector always waits for one specific thread, so the caller misses no stops of other threads.

use std::cell::Cell;
use std::io;

use rustix::process::{Signal, kill_process};

use super::{
    Detour, Error, Injection, RescueArea, Step, call_instruction, succeeded, wait_for_stop,
    would_trap_lose_signal,
};
use crate::arch::{self, Call, RECORD_BYTES, Registers, STUB, STUB_END, nr, page_bytes};
use crate::proc::Status;
use crate::ptrace::{self, Resume};
use crate::{Pid, memory};

thread_local! {
    static DEFERS_STOPS: Cell<bool> = const { Cell::new(false) };
}

/// Keeps the calling thread's tracees out of group stops: a `SIGSTOP` during an injection is sent again afterwards.
///
/// By default it is delivered. The tracee still makes its calls, and stops on detach unless `SIGCONT` has followed.
pub fn defer_stops() {
    DEFERS_STOPS.set(true);
}

/// Returns whether the calling thread has called [`defer_stops`].
pub fn defers_stops() -> bool {
    DEFERS_STOPS.get()
}

/// A stopped thread that executes injected calls.
#[derive(Debug, Clone, Copy)]
pub struct Caller {
    /// Thread ID in the tracer's pid namespace.
    pub tid: Pid,
    /// The thread's saved registers, used as a template for each injected system call.
    pub registers: Registers,
}

impl Caller {
    /// Prepares a thread for injection: blocks all signals but `SIGTRAP` and saves its registers.
    pub fn prepare(tid: Pid) -> Result<Self, Error> {
        ptrace::set_blocked(tid, ALL_BUT_TRAP).step("blocking signals")?;
        let registers = ptrace::registers(tid).step("registers")?;
        Ok(Self { tid, registers })
    }
}

/// The signal mask of a thread while it runs injected system calls: all signals but `SIGTRAP` are blocked.
pub const ALL_BUT_TRAP: u64 = !(1 << (libc::SIGTRAP - 1));

/// The tracee memory used to inject a batch of system calls. It holds an array of calls and the machine code
/// that executes them.
#[derive(Debug, Clone, Copy)]
struct Stub {
    code: u64,
    records: u64,
    records_max: usize,
}

/// Injects system calls into the threads of one process.
#[derive(Debug)]
pub struct Injector {
    tid: Pid,
    instruction: u64,
    /// Whether system calls must be injected without raising `SIGTRAP` in the tracee. If so, syscall stops
    /// replace single steps and breakpoints.
    avoids_traps: bool,
    stub: Option<Stub>,
    /// The tracee memory that holds recovery code; `None` with `Injection::Fast`. If the tracer dies during
    /// an injected system call, that code resumes the tracee's program.
    rescue: Option<RescueArea>,
    /// Whether a `SIGSTOP` has been [deferred](defer_stops).
    stopped: bool,
    /// The signal of the last `PTRACE_EVENT_STOP`: `SIGTRAP`, unless the process was in a group stop.
    trap_signal: Option<i32>,
    /// The thread or process created by the last injected call.
    child: Option<Pid>,
}

impl Injector {
    /// Prepares to inject system calls into the process of the stopped thread `tid`, by finding a `syscall`
    /// instruction in its vDSO.
    pub fn new(tid: Pid) -> Result<Self, Error> {
        let instruction = call_instruction(tid)?;
        let ignored = Status::of(tid).step("its status")?.mask("SigIgn");

        Ok(Self {
            tid,
            avoids_traps: ignored.is_none_or(|ignored| ignored & !ALL_BUT_TRAP != 0),
            instruction,
            stub: None,
            rescue: None,
            stopped: false,
            trap_signal: None,
            child: None,
        })
    }

    /// Lets `work` inject calls into the stopped thread `tid`. Restores the thread's registers and signal mask
    /// afterwards, even if `work` fails.
    pub fn scope<T>(tid: Pid, work: impl FnOnce(&Caller, &mut Self) -> Result<T, Error>) -> Result<T, Error> {
        Self::scope_with(tid, Injection::Fast, work)
    }

    /// Like [`Injector::scope`], with a choice of the method.
    pub fn scope_with<T>(
        tid: Pid,
        injection: Injection,
        work: impl FnOnce(&Caller, &mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut injector = Self::with(tid, injection)?;
        let detour = Detour::save(tid).step("registers")?;

        let result = injector
            .prepare(tid)
            .and_then(|caller| work(&caller, &mut injector));
        let restored = detour.restore().step("registers");
        result.and_then(|value| restored.map(|()| value))
    }

    /// Creates a system call injector, like [`Injector::new`]. `injection` selects whether the tracee must
    /// survive if its tracer dies during an injected call. Call [`Injector::prepare`] on each thread before
    /// injecting calls into it.
    pub fn with(tid: Pid, injection: Injection) -> Result<Self, Error> {
        let mut injector = Self::new(tid)?;
        if injection == Injection::Recoverable {
            injector.rescue = Some(RescueArea::open(tid).step("writing code")?);
        }
        Ok(injector)
    }

    /// Prepares a stopped thread for injected system calls. With `Injection::Fast`, this is
    /// [`Caller::prepare`], which blocks the thread's signals immediately. With `Injection::Recoverable`,
    /// signals are blocked only during each call.
    pub fn prepare(&self, tid: Pid) -> Result<Caller, Error> {
        match self.rescue {
            Some(_) => Ok(Caller {
                tid,
                registers: ptrace::registers(tid).step("registers")?,
            }),
            None => Caller::prepare(tid),
        }
    }

    /// Returns a system call injector for a temporary thread in the tracee. Such a thread is created by an
    /// injected `clone`, and must never run the traced program's code.
    pub fn for_temporary_thread(&self) -> Result<Self, Error> {
        let mut injector = Self::new(self.tid)?;
        if let Some(rescue) = &self.rescue {
            injector.instruction = rescue.address + arch::TEMPORARY_THREAD_ENTRY;
            injector.avoid_traps();
        }
        Ok(injector)
    }

    /// Injects a sequence of system calls into a thread and returns their raw results. `next` receives the
    /// results so far and returns the next call, or `None` to finish.
    ///
    /// With `Injection::Recoverable`, the thread's registers and signal mask are restored afterwards.
    pub fn run_with(
        &mut self,
        caller: &Caller,
        mut next: impl FnMut(&[i64]) -> Option<Call>,
    ) -> Result<Vec<i64>, Error> {
        let (tid, mut results) = (caller.tid, Vec::new());
        let Some(rescue) = &self.rescue else {
            while let Some(call) = next(&results) {
                results.push(self.call(caller, call)?);
            }
            return Ok(results);
        };
        let (code, registers) = (rescue.address, ptrace::registers(tid).step("registers")?);
        let blocked = ptrace::blocked(tid).step("blocked signals")?;
        rescue.save(tid, &registers, blocked).step("writing code")?;
        // Signals are blocked only while the thread points into the code that would unblock them.
        let mut inject = || -> Result<(), Error> {
            while let Some(call) = next(&results) {
                let calling = registers.calling(code + arch::rescue_entry(call.number), call);
                ptrace::set_registers(tid, &calling).step("registers")?;
                ptrace::set_blocked(tid, u64::MAX).step("blocking signals")?;
                self.resume_to_trap(tid, Resume::ToCall)?;
                self.resume_to_trap(tid, Resume::ToCall)?;
                results.push(ptrace::registers(tid).step("registers")?.result());
            }
            self.leave_call(tid).map(drop)
        };
        let injected = inject();

        let restored =
            ptrace::set_blocked(tid, blocked).and_then(|()| ptrace::set_registers(tid, &registers));
        injected.and(restored.step("registers")).map(|()| results)
    }

    /// Returns the address of the `syscall` instruction used for injection.
    pub fn instruction(&self) -> u64 {
        self.instruction
    }

    /// Updates the address of the `syscall` instruction after the vDSO has moved.
    pub fn set_instruction(&mut self, instruction: u64) {
        self.instruction = instruction;
    }

    /// Makes later injections use syscall stops, so that they raise no `SIGTRAP` in the tracee.
    pub fn avoid_traps(&mut self) {
        self.avoids_traps = true;
    }

    fn may_trap(&mut self, tid: Pid) -> bool {
        self.avoids_traps = self.avoids_traps || would_trap_lose_signal(tid);
        !self.avoids_traps
    }

    /// Continues a thread until it traps, or stops at a system call.
    fn resume_to_trap(&mut self, tid: Pid, how: Resume) -> Result<(), Error> {
        let mut delivered = 0;
        loop {
            ptrace::resume(tid, how, std::mem::take(&mut delivered)).step("continuing a thread")?;
            let status = wait_for_stop(tid)?;
            let signal = libc::WSTOPSIG(status);

            match status >> 16 {
                0 if signal & !0x80 == libc::SIGTRAP => return Ok(()),
                0 if signal == libc::SIGSTOP && defers_stops() => self.stopped = true,
                0 if signal == libc::SIGSTOP => delivered = signal,
                0 => return Err(Error::Signalled { tid, signal }),
                libc::PTRACE_EVENT_CLONE | libc::PTRACE_EVENT_FORK | libc::PTRACE_EVENT_VFORK => {
                    self.child = Some(Pid::from_raw(
                        ptrace::event_message(tid).step("a new thread's id")? as i32,
                    ));
                }
                ptrace::EVENT_STOP => self.trap_signal = Some(signal),
                // A seccomp stop or an exit stop (the exit itself is reported next).
                _ => {}
            }
        }
    }

    /// Injects one call and returns its raw result, which may be a negated errno.
    pub fn call(&mut self, caller: &Caller, call: Call) -> Result<i64, Error> {
        if self.rescue.is_some() {
            return Ok(self.run(caller, &[call])?[0]);
        }
        if !self.may_trap(caller.tid) {
            self.begin(caller, call)?;
            self.resume_to_trap(caller.tid, Resume::ToCall)?;
            return self.leave_call(caller.tid);
        }
        let registers = caller.registers.calling(self.instruction, call);
        ptrace::set_registers(caller.tid, &registers).step("registers")?;
        self.resume_to_trap(caller.tid, Resume::Step)?;
        Ok(ptrace::registers(caller.tid).step("registers")?.result())
    }

    /// Injects one call and turns its failure into an error.
    pub fn call_checked(&mut self, caller: &Caller, step: &str, call: Call) -> Result<u64, Error> {
        succeeded(self.call(caller, call)?).step(step)
    }

    /// Returns whether the process is in a group stop, to which it returns on detach.
    pub fn is_group_stopped(&mut self, caller: &Caller) -> Result<bool, Error> {
        ptrace::interrupt(caller.tid).step("interrupting a thread")?;
        self.call(caller, Call::new(nr::GETPID, []))?;
        Ok(self.trap_signal.is_some_and(|signal| signal != libc::SIGTRAP))
    }

    /// Injects a call that queues a stop signal, and so discards a pending `SIGCONT`. A `SIGCONT` that has arrived
    /// since the previous call is sent again.
    pub fn queue_stop(&mut self, caller: &Caller, step: &str, call: Call) -> Result<(), Error> {
        self.trap_signal = None;
        self.begin(caller, call)?;
        self.resume_to_trap(caller.tid, Resume::ToCall)?;
        succeeded(ptrace::registers(caller.tid).step("registers")?.result()).step(step)?;

        // `SIGCONT` makes a seized thread trap on its way to user mode, even if the signal is gone by then.
        self.avoid_traps();
        self.call(caller, Call::new(nr::GETPID, []))?;
        match (self.trap_signal, self.tid.to_rustix()) {
            (Some(libc::SIGTRAP), Some(process)) => kill_process(process, Signal::CONT)
                .map_err(io::Error::from)
                .step(step),
            _ => Ok(()),
        }
    }

    /// Injects a call that creates a thread or process. Returns the child's ID once it has reached its
    /// initial stop.
    pub fn clone(&mut self, caller: &Caller, step: &str, call: Call) -> Result<Pid, Error> {
        self.child = None;
        super::screen::with_clone(caller.tid, call, || self.call_checked(caller, step, call))?;
        let child = self.child.take();
        let child = child
            .ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
            .step(step)?;
        wait_for_stop(child)?;
        Ok(child)
    }

    /// Installs the code that runs batched system calls in a writable page of the tracee. The following pages
    /// hold the list of calls.
    pub fn place_stub(&mut self, caller: &Caller, page: u64, records_max: usize) -> Result<(), Error> {
        if self.rescue.is_some() {
            return Ok(());
        }
        memory::write(caller.tid, page, &STUB).step("writing code")?;
        let executable = (libc::PROT_READ | libc::PROT_EXEC) as u64;
        let call = Call::new(nr::MPROTECT, [page, page_bytes(), executable]);
        // Some systems forbid making written memory executable. Each call then costs one stop.
        if self.call(caller, call)? == 0 {
            self.stub = Some(Stub {
                code: page,
                records: page + page_bytes(),
                records_max,
            });
        }
        Ok(())
    }

    /// Switches to injecting system calls one at a time instead of in batches. Batches are run by code that
    /// afield maps into the tracee, so call this before unmapping that code.
    pub fn forget_stub(&mut self) {
        self.stub = None;
    }

    /// Returns whether injected calls run in batches. That requires permission to make memory executable.
    pub fn has_stub(&self) -> bool {
        self.stub.is_some()
    }

    /// Injects calls in order and returns their raw results.
    pub fn run(&mut self, caller: &Caller, calls: &[Call]) -> Result<Vec<i64>, Error> {
        let Some(stub) = self.stub.filter(|_| self.may_trap(caller.tid)) else {
            return self.run_with(caller, |results| calls.get(results.len()).copied());
        };

        let mut results = Vec::with_capacity(calls.len());
        for calls in calls.chunks(stub.records_max) {
            let mut records = arch::records(calls);
            memory::write(caller.tid, stub.records, &records).step("writing a list of calls")?;
            let end = stub.records + records.len() as u64;
            let registers = caller.registers.running_stub(stub.code, stub.records, end);
            ptrace::set_registers(caller.tid, &registers).step("registers")?;
            self.resume_to_trap(caller.tid, Resume::Run)?;
            if ptrace::registers(caller.tid)
                .step("registers")?
                .instruction_pointer()
                != stub.code + STUB_END
            {
                let (tid, signal) = (caller.tid, libc::SIGTRAP);
                return Err(Error::Signalled { tid, signal });
            }
            memory::read(caller.tid, stub.records, &mut records).step("reading results")?;
            results.extend(records.as_chunks::<RECORD_BYTES>().0.iter().map(|record| {
                let result = record.last_chunk().copied().unwrap_or_default();
                i64::from_le_bytes(result)
            }));
        }
        Ok(results)
    }

    /// Injects a call that may block and interrupts it immediately. Returns its result and leaves the thread
    /// stopped on its return to user mode.
    pub fn interrupted(&mut self, caller: &Caller, call: Call) -> Result<i64, Error> {
        let tid = caller.tid;
        // After the entry stop, the kernel executes the call even if an interrupt is pending.
        self.begin(caller, call)?;
        ptrace::resume(tid, Resume::ToCall, 0).step("continuing a thread")?;
        ptrace::interrupt(tid).step("interrupting a thread")?;
        self.wait_for_call(tid)?;
        self.leave_call(tid)
    }

    /// Finishes an injected system call and returns its result. The thread must be in a syscall-exit stop. It
    /// is left stopped just before its return to user mode.
    fn leave_call(&mut self, tid: Pid) -> Result<i64, Error> {
        let result = ptrace::registers(tid).step("registers")?.result();
        ptrace::interrupt(tid).step("interrupting a thread")?;
        ptrace::resume(tid, Resume::Run, 0).step("continuing a thread")?;
        while wait_for_stop(tid)? >> 16 != ptrace::EVENT_STOP {
            ptrace::interrupt(tid).step("interrupting a thread")?;
            ptrace::resume(tid, Resume::Run, 0).step("continuing a thread")?;
        }
        Ok(result)
    }

    /// Runs a thread up to the syscall-entry stop of an injected call.
    pub fn begin(&mut self, caller: &Caller, call: Call) -> Result<(), Error> {
        let registers = caller.registers.calling(self.instruction, call);
        ptrace::set_registers(caller.tid, &registers).step("registers")?;
        if !self.may_trap(caller.tid) {
            ptrace::set_blocked(caller.tid, u64::MAX).step("blocking signals")?;
        }
        self.resume_to_trap(caller.tid, Resume::ToCall)
    }

    /// Waits for a syscall-entry or syscall-exit stop.
    fn wait_for_call(&mut self, tid: Pid) -> Result<(), Error> {
        loop {
            let status = wait_for_stop(tid)?;
            if status >> 16 == 0 && libc::WSTOPSIG(status) & !0x80 == libc::SIGTRAP {
                return Ok(());
            }
            ptrace::resume(tid, Resume::ToCall, 0).step("continuing a thread")?;
        }
    }
}

impl Drop for Injector {
    fn drop(&mut self) {
        if self.stopped
            && let Some(process) = self.tid.to_rustix()
        {
            // This fails only if the process has been killed.
            let _ = kill_process(process, Signal::STOP);
        }
    }
}
