//! Restores threads and per-thread state.

use afield_linux::arch::{Call, RESTART_BLOCK, RESTART_NO_HANDLER, RESTART_SYS, Registers, nr};
use afield_linux::clone::CloneArguments;
use afield_linux::inject::{self, Caller, succeeded};
use afield_linux::{Errno, Pid, memory, ptrace};
use zerocopy::IntoBytes;

use crate::error::{Error, Refusal, Step};
use crate::ids::transfer_lock;
use crate::image::{AlternateStack, Signal, Thread, ThreadId};
use crate::restore::Restore;
use crate::waits;
use crate::{procfs, settings};

const THREAD_FLAGS: i32 = libc::CLONE_VM
    | libc::CLONE_FS
    | libc::CLONE_FILES
    | libc::CLONE_SIGHAND
    | libc::CLONE_THREAD
    | libc::CLONE_SYSVSEM;

/// The `sigaltstack` flags that a program can set (`SS_AUTODISARM`).
const STACK_FLAGS: i32 = 1 << 31;

/// Size of a thread name, including the NUL.
const NAME_BYTES: u64 = 16;

impl Restore {
    /// Completes the restore with process-wide state, threads and registers. All threads stay stopped;
    /// resuming them without a signal continues the captured program.
    ///
    /// # Errors
    /// After an error the process is unusable.
    pub fn finish(mut self) -> Result<Vec<ThreadId>, Error> {
        self.adapt_to_cpu()?;
        self.restore_clocks()?;
        self.finalize_mappings()?;
        self.connect_vdso()?;
        for frame in &self.image.signal_frames {
            frame.adapt(self.leader.outer).step("adapting a signal frame")?;
        }

        self.describe_memory()?;
        self.close_files()?;
        self.set_properties()?;
        if self
            .image
            .threads
            .first()
            .is_some_and(|leader| leader.id != self.leader.inner)
        {
            // A checkpoint is being restored under another pid.
            self.rename_thread(0, self.leader.inner)?;
        }

        let mut callers = vec![self.caller];
        for index in 1..self.image.threads.len() {
            callers.push(self.make_thread(index)?);
        }

        self.write_origin_page()?;
        self.bind_descriptors(&callers)?;

        let threads = std::mem::take(&mut self.image.threads);
        for (thread, caller) in threads.iter().zip(&callers) {
            self.restore_thread_state(thread, caller)?;
        }
        self.lock_mappings()?;
        self.set_settings_and_credentials(&threads, &callers)?;
        let cpus = threads
            .iter()
            .zip(&callers)
            .map(|(thread, caller)| (caller.tid, thread.cpus.as_slice()));
        crate::affinity::restore(&cpus.collect::<Vec<_>>()).step("CPU affinity")?;

        self.set_timers()?;
        for (index, thread) in threads.iter().enumerate() {
            self.queue(thread, &callers[index], index == 0)?;
        }

        // Restore timed waits last, because later calls could overwrite the kernel's restart state.
        let mut registers: Vec<Registers> = threads.iter().map(|thread| thread.registers).collect();
        for ((thread, caller), registers) in threads.iter().zip(&callers).zip(&mut registers).skip(1) {
            *registers = self.begin_wait(thread, caller)?;
        }
        if let (Some(thread), Some(registers)) = (threads.first(), registers.first_mut()) {
            let leader = self.caller;
            // The leader starts its wait now, before the scratch memory is unmapped.
            *registers = self.unmap_scratch(thread, &leader)?;
        }

        for ((thread, caller), registers) in threads.iter().zip(&callers).zip(&registers) {
            thread.state.write(caller.tid)?;
            ptrace::set_registers(caller.tid, registers).step("registers")?;
            ptrace::set_blocked(caller.tid, thread.blocked).step("blocked signals")?;
        }

        let ids = threads.iter().zip(&callers).map(|(thread, caller)| ThreadId {
            outer: caller.tid,
            inner: thread.id,
        });
        Ok(ids.collect())
    }

    /// Creates a non-leader thread, with its original ID if possible.
    fn make_thread(&mut self, index: usize) -> Result<Caller, Error> {
        let Thread { id, clear_tid, .. } = self.image.threads[index];
        let step = format!("creating thread {id}");
        let place = self.layout.data();
        let id_place = place + size_of::<CloneArguments>() as u64;
        let clears = if clear_tid == 0 {
            0
        } else {
            libc::CLONE_CHILD_CLEARTID
        };
        let arguments = CloneArguments {
            flags: (THREAD_FLAGS | clears) as u64,
            child_tid: clear_tid,
            set_tid: id_place,
            set_tid_size: 1,
            ..CloneArguments::default()
        };

        self.write(place, arguments.as_bytes(), &step)?;
        self.write(id_place, &id.get().to_ne_bytes(), &step)?;
        let call = Call::new(nr::CLONE3, [place, size_of::<CloneArguments>() as u64]);

        match self.injector.clone(&self.caller, &step, call) {
            // Choosing an ID is not permitted, or the ID is taken or above `pid_max`.
            Err(inject::Error::Kernel { source, .. })
                if matches!(
                    source.raw_os_error(),
                    Some(libc::EPERM | libc::ENOSYS | libc::EEXIST | libc::EINVAL)
                ) =>
            {
                self.make_renamed_thread(index, arguments)
            }
            child => Ok(Caller::prepare(child?)?),
        }
    }

    /// Recreates a thread with a new, kernel-chosen ID.
    fn make_renamed_thread(&mut self, index: usize, arguments: CloneArguments) -> Result<Caller, Error> {
        self.stored_ids(index)?;

        // Containers deny `clone3`. Architectures differ in which of the last two arguments is the address.
        let CloneArguments { flags, child_tid, .. } = arguments;
        let call = Call::new(nr::CLONE, [flags, 0, 0, child_tid, child_tid]);

        let child = self.injector.clone(&self.caller, "creating a thread", call)?;
        self.rename_thread(index, procfs::status(child)?.inner_id)?;
        Ok(Caller::prepare(child)?)
    }

    /// Returns the addresses at which a thread stores its ID. Refuses a runtime that stores it elsewhere.
    fn stored_ids(&self, index: usize) -> Result<Vec<u64>, Refusal> {
        let thread = &self.image.threads[index];
        let mut addresses = vec![thread.id_address(), thread.clear_tid];
        addresses.dedup();
        addresses.retain(|address| {
            let mut word = 0u32;
            memory::read(self.leader.outer, *address, word.as_mut_bytes()).is_ok() && word == thread.id.get()
        });

        match addresses.contains(&thread.id_address()) {
            true => Ok(addresses),
            false => Err(Refusal::ThreadIds),
        }
    }

    /// Updates references to a restored thread whose ID has changed to `inner`. The references are in the C
    /// library's thread data, held locks and POSIX timers.
    fn rename_thread(&mut self, index: usize, inner: Pid) -> Result<(), Error> {
        let id = self.image.threads[index].id;
        for address in self.stored_ids(index)? {
            self.write(address, &inner.get().to_ne_bytes(), "correcting a thread's id")?;
        }
        for (&address, _) in self.image.lock_owners.iter().filter(|(_, owner)| **owner == id) {
            transfer_lock(self.leader.outer, address, id, inner).step("correcting a lock's owner")?;
        }
        self.image.threads[index].id = inner;
        for timer in &mut self.image.timers {
            timer.rename_thread(id, inner);
        }
        Ok(())
    }

    /// Restores each thread's settings and credentials. Must follow every step that may need a privilege
    /// which the captured process had dropped.
    fn set_settings_and_credentials(&mut self, threads: &[Thread], callers: &[Caller]) -> Result<(), Error> {
        let (injector, place) = (&mut self.injector, self.layout.data());
        for (index, (thread, caller)) in threads.iter().zip(callers).enumerate() {
            settings::restore(injector, caller, index == 0, &thread.settings, place)?;
            match &mut self.image.credentials {
                Some(credentials) => {
                    credentials.restore(injector, caller, place)?;
                    credentials.death_signal = 0;
                }
                None => self.image.ids.restore(injector, caller, place)?,
            }
        }
        // A change of credentials resets this.
        let dumpable = settings::prctl(libc::PR_SET_DUMPABLE, self.image.dumpable.into(), 0);
        injector.call_checked(&self.caller, "PR_SET_DUMPABLE", dumpable)?;
        Ok(())
    }

    /// Restores a thread's name, robust futex list, signal stack, rseq area and `clear_child_tid` address.
    fn restore_thread_state(&mut self, thread: &Thread, caller: &Caller) -> Result<(), Error> {
        let place = self.layout.data();
        let AlternateStack {
            address: stack,
            flags,
            size,
        } = thread.alternate_stack;
        let name_place = place + 24;
        let mut name = [0; NAME_BYTES as usize];
        for (place, byte) in name.iter_mut().zip(&thread.name) {
            *place = *byte;
        }
        let alternate = [stack, u64::from((flags & STACK_FLAGS) as u32), size];
        self.write(place, alternate.as_bytes(), "a signal stack")?;
        self.write(name_place, &name, "a thread's name")?;

        let (head, length) = thread.robust_list;
        let mut calls = vec![
            Call::new(nr::PRCTL, [libc::PR_SET_NAME as u64, name_place]),
            Call::new(nr::SET_ROBUST_LIST, [head, length]),
        ];
        if flags & libc::SS_DISABLE == 0 {
            calls.push(Call::new(nr::SIGALTSTACK, [place, 0]));
        }
        if let Some(area) = thread.sequences {
            calls.push(Call::new(
                nr::RSEQ,
                [area.address, area.size.into(), 0, area.signature.into()],
            ));
        }

        let results = self.injector.run(caller, &calls)?;
        for (call, result) in calls.iter().zip(results) {
            succeeded(result).step(&format!("call {} of thread {}", call.number, thread.id))?;
        }

        if let Some(policy) = thread.memory_policy {
            policy.apply(&mut self.injector, caller, None, place)?;
        }
        if caller.tid == self.leader.outer {
            // This call cannot fail; it returns the thread ID.
            self.injector
                .call(caller, Call::new(nr::SET_TID_ADDRESS, [thread.clear_tid]))?;
        }
        Ok(())
    }

    /// Queues a thread's pending signals and, for the leader, those of the process.
    fn queue(&mut self, thread: &Thread, caller: &Caller, is_leader: bool) -> Result<(), Error> {
        let process = u64::from(self.leader.inner);
        let own = thread.pending.iter().filter(|signal| !signal.is_fault());
        let own = own.map(|signal| (signal, true));
        let shared: Vec<Signal> = match is_leader {
            true => std::mem::take(&mut self.image.pending),
            false => Vec::new(),
        };

        let place = self.layout.data();
        for (signal, own) in own.chain(shared.iter().map(|signal| (signal, false))) {
            // A trap at the end of the call would deliver the signal that the call has queued.
            self.injector.avoid_traps();
            if self.is_idle_continue(signal, thread) || self.is_superseded(signal, caller)? {
                continue;
            }

            self.write(place, &signal.0, "a pending signal")?;
            let number = signal.number() as u64;
            let call = match own {
                true => Call::new(nr::RT_TGSIGQUEUEINFO, [process, thread.id.into(), number, place]),
                false => Call::new(nr::RT_SIGQUEUEINFO, [process, number, place]),
            };
            match signal.is_stop() {
                true => self.injector.queue_stop(caller, "a pending signal", call)?,
                false => _ = self.injector.call_checked(caller, "a pending signal", call)?,
            }
        }
        Ok(())
    }

    /// Returns whether `signal` is a `SIGCONT` that the program would not notice. Queueing it could discard a new stop.
    fn is_idle_continue(&self, signal: &Signal, thread: &Thread) -> bool {
        let mut actions = self.image.dispositions.iter();
        signal.number() == libc::SIGCONT
            && thread.blocked & 1 << (libc::SIGCONT - 1) == 0
            && !actions.any(|action| {
                i32::from(action.signal) == libc::SIGCONT && action.handler > libc::SIG_IGN as u64
            })
    }

    /// Returns whether the image's `signal` would undo a stop or a `SIGCONT` that has arrived during the restore.
    fn is_superseded(&mut self, signal: &Signal, caller: &Caller) -> Result<bool, Error> {
        if !signal.is_stop() && signal.number() != libc::SIGCONT {
            return Ok(false);
        }

        let is_stopped = self.injector.is_group_stopped(caller)?;
        let newer = crate::capture::pending(caller.tid, true)?;
        Ok(is_stopped && !signal.is_stop() || newer.iter().any(|newer| newer.opposes(signal)))
    }

    /// Lets a restored thread continue its interrupted timed wait, such as `nanosleep`. The wait is injected
    /// again and interrupted, which recreates the kernel's `restart_syscall` state. Returns the registers
    /// with which the thread must resume.
    fn begin_wait(&mut self, thread: &Thread, caller: &Caller) -> Result<Registers, Error> {
        let Some(wait) = &thread.wait else {
            return Ok(thread.registers);
        };

        let place = self.layout.data();
        let now_ns = self.read_clock(caller, libc::CLOCK_MONOTONIC)?;
        let (arguments, time) = waits::arguments_for(wait, &thread.registers, now_ns, place);
        self.write(place, time.as_bytes(), "a wait's timeout")?;

        let call = Call {
            number: wait.call as u32,
            arguments,
        };
        let result = match wait.call as u32 {
            nr::POLL => self.begin_poll(caller, call)?,
            _ => self.injector.interrupted(caller, call)?,
        };
        Ok(match result {
            RESTART_BLOCK => thread.registers,
            // The node intercepts this futex, which may be a semaphore's at home, so there is no restart block. The
            // thread repeats the call; a semaphore's deadline is absolute.
            _ if call.number == nr::FUTEX && [RESTART_SYS, Errno::EFAULT.negated()].contains(&result) => {
                thread
                    .registers
                    .with_number(nr::FUTEX)
                    .with_result(RESTART_NO_HANDLER)
            }
            // The wait has finished, or does not use `restart_syscall`.
            result => thread.registers.after_call(result),
        })
    }

    /// Injects and interrupts a `poll`, to recreate a restored thread's `restart_syscall` state.
    ///
    /// Descriptors served by home report `POLLERR` until the thread resumes, which would end the `poll`
    /// early. So the `pollfd` entries are disabled during the injected call. The kernel reads the real
    /// entries when it restarts the call.
    fn begin_poll(&mut self, caller: &Caller, mut call: Call) -> Result<i64, Error> {
        const STEP: &str = "restarting poll";
        /// Maximum number of `pollfd` entries read from the process: the default of `fs.nr_open`.
        const ENTRIES_MAX: u32 = 1 << 20;
        let [address, count, left_ms, ..] = call.arguments;
        let mut entries = vec![0; (count as u32).min(ENTRIES_MAX) as usize * size_of::<libc::pollfd>()];
        if entries.is_empty() {
            return Ok(self.injector.interrupted(caller, call)?);
        }

        memory::read(caller.tid, address, &mut entries).step(STEP)?;
        self.write(address, &vec![0xff; entries.len()], STEP)?;

        let mut result = 0;
        // It must not time out before it has polled the real entries.
        for least_ms in [1, 30, 1000] {
            call.arguments[2] = left_ms.max(least_ms);
            result = self.injector.interrupted(caller, call)?;
            if result != 0 {
                break;
            }
        }
        self.write(address, &entries, STEP)?;
        Ok(result)
    }

    /// Unmaps the scratch memory used to inject system calls into the restored process. Returns the registers
    /// with which the main thread must resume.
    ///
    /// If that thread was in a timed wait such as `nanosleep`, the wait is restored first, while the scratch
    /// memory is still available.
    fn unmap_scratch(&mut self, thread: &Thread, leader: &Caller) -> Result<Registers, Error> {
        let registers = self.begin_wait(thread, leader)?;
        self.injector.forget_stub();
        let scratch = self.layout.scratch;
        let call = Call::new(nr::MUNMAP, [scratch.start, scratch.length()]);
        self.injector
            .call_checked(leader, "unmapping memory for calls", call)?;
        Ok(registers)
    }
}
