//! Restores process-wide state.

use afield_linux::arch::{Call, nr};
use afield_linux::inject::succeeded;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::error::{Error, Step};
use crate::image::{Disposition, Memory, Timer};
use crate::procfs;
use crate::restore::Restore;
use crate::sys::process::TIMER_IDS;

/// `struct prctl_mm_map`
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct MemoryMap {
    addresses: [u64; 11],
    auxiliary: u64,
    auxiliary_bytes: u32,
    executable: i32,
}

/// Maximum number of attempts to recreate a POSIX timer with its original ID. Older kernels do not let the
/// caller choose the ID, so timers are created and deleted until it comes up.
const TIMERS_PASSED_MAX: i32 = 10_000;

const US_PER_SECOND: u64 = 1_000_000;

impl Restore {
    /// Restores the kernel's record of the address space layout and the executable (`PR_SET_MM_MAP`).
    pub(super) fn describe_memory(&mut self) -> Result<(), Error> {
        const STEP: &str = "describing memory";
        let Memory {
            code,
            data,
            start_brk,
            brk,
            start_stack,
            arguments,
            environment,
            auxiliary,
        } = &self.image.memory;
        let place = self.layout.data();
        let auxiliary_place = place + size_of::<MemoryMap>() as u64;
        let mut map = MemoryMap {
            addresses: [
                code.0,
                code.1,
                data.0,
                data.1,
                *start_brk,
                *brk,
                *start_stack,
                arguments.0,
                arguments.1,
                environment.0,
                environment.1,
            ],
            auxiliary: auxiliary_place,
            auxiliary_bytes: auxiliary.len() as u32,
            executable: self.files[self.image.executable as usize],
        };

        self.write(auxiliary_place, auxiliary, STEP)?;
        self.write(place, map.as_bytes(), STEP)?;
        let [set, all] = [libc::PR_SET_MM, libc::PR_SET_MM_MAP].map(|number| number as u64);
        let call = Call::new(nr::PRCTL, [set, all, place, size_of::<MemoryMap>() as u64]);
        if self.injector.call(&self.caller, call)? == 0 {
            return Ok(());
        }

        // Unprivileged users cannot always set the executable, so retry without it.
        map.executable = -1;
        self.write(place, map.as_bytes(), STEP)?;
        self.injector.call_checked(&self.caller, STEP, call)?;
        Ok(())
    }

    /// Restores signal dispositions, `membarrier` registrations, the personality and the dumpable flag.
    pub(super) fn set_properties(&mut self) -> Result<(), Error> {
        let present = procfs::status(self.leader.outer)?;
        let mut dispositions = self.image.dispositions.clone();
        // Reset signals that the new process inherited as ignored but that the image does not ignore.
        let missing = |signal: &u8| {
            !dispositions
                .iter()
                .any(|disposition| disposition.signal == *signal)
        };
        let ignored = (1..=64u8).filter(|signal| present.ignored & 1 << (signal - 1) != 0);
        let defaults: Vec<u8> = ignored.filter(missing).collect();
        dispositions.extend(defaults.into_iter().map(|signal| Disposition {
            signal,
            handler: libc::SIG_DFL as u64,
            flags: 0,
            restorer: 0,
            mask: 0,
        }));

        let place = self.layout.data();
        let mut actions: Vec<[u64; 4]> = Vec::with_capacity(dispositions.len());
        let mut calls = Vec::with_capacity(dispositions.len());
        for action in &dispositions {
            let at = place + size_of_val(actions.as_slice()) as u64;
            calls.push(Call::new(nr::RT_SIGACTION, [action.signal.into(), at, 0, 8]));
            actions.push([action.handler, action.flags, action.restorer, action.mask]);
        }

        let ignores_traps = |action: &Disposition| {
            i32::from(action.signal) == libc::SIGTRAP && action.handler == libc::SIG_IGN as u64
        };
        if dispositions.iter().any(ignores_traps) {
            self.injector.avoid_traps();
        }
        self.write(place, actions.as_bytes(), "signal handlers")?;
        for result in self.injector.run(&self.caller, &calls)? {
            succeeded(result).step("signal handlers")?;
        }

        let barriers = (0..32).filter(|bit| self.image.barriers & 1 << bit != 0);
        let mut calls: Vec<Call> = barriers
            .map(|bit| Call::new(nr::MEMBARRIER, [1 << bit, 0, 0]))
            .collect();
        calls.extend(crate::arch::request_components(
            self.image.origin.permitted_components,
        ));
        for result in self.injector.run(&self.caller, &calls)? {
            succeeded(result).step("properties of the process")?;
        }
        Ok(())
    }

    /// Restores interval and POSIX timers. Threads must already exist, since timers can target them.
    pub(super) fn set_timers(&mut self) -> Result<(), Error> {
        let place = self.layout.data();
        for (which, &(interval, left)) in self.image.interval_timers.iter().enumerate() {
            // The kernel rearms a periodic timer only when its signal is dequeued, so it shows no time left
            // while the signal is pending.
            let left = if left == 0 { interval } else { left };
            if left == 0 {
                continue;
            }
            let split = |time: u64| [time / US_PER_SECOND, time % US_PER_SECOND];
            let [interval, left] = [split(interval), split(left)];
            self.write(place, [interval, left].as_bytes(), "a timer")?;
            let call = Call::new(nr::SETITIMER, [which as u64, place, 0]);
            self.injector.call_checked(&self.caller, "a timer", call)?;
        }

        let timers = self.image.timers.clone();
        if timers.is_empty() {
            return Ok(());
        }

        let wishes = |on| Call::new(nr::PRCTL, [TIMER_IDS, on]);
        let takes_wishes = self.injector.call(&self.caller, wishes(1))? == 0;
        for timer in &timers {
            self.make_timer(timer, takes_wishes)?;
        }
        if takes_wishes {
            self.injector.call_checked(&self.caller, "timers", wishes(0))?;
        }
        Ok(())
    }

    fn make_timer(&mut self, timer: &Timer, takes_wishes: bool) -> Result<(), Error> {
        const STEP: &str = "a timer";
        let place = self.layout.data();
        // `struct sigevent`: value, signal, kind, thread.
        let (signal, kind) = (timer.signal as u32, timer.notify as u32);
        let event = [
            timer.value,
            u64::from(signal) | u64::from(kind) << 32,
            u64::from(timer.thread as u32),
            0,
            0,
            0,
            0,
            0,
        ];
        let id_place = place + size_of_val(&event) as u64;
        let make = Call::new(nr::TIMER_CREATE, [timer.clock as u64, place, id_place]);

        self.write(place, event.as_bytes(), STEP)?;
        for _ in 0..TIMERS_PASSED_MAX {
            self.write(id_place, &timer.id.to_ne_bytes(), STEP)?;
            self.injector.call_checked(&self.caller, STEP, make)?;
            let mut id = [0; 4];
            afield_linux::memory::read(self.leader.outer, id_place, &mut id).step(STEP)?;
            let id = i32::from_ne_bytes(id);
            if id == timer.id {
                break;
            }
            let delete = Call::new(nr::TIMER_DELETE, [id as u64]);
            self.injector.call_checked(&self.caller, STEP, delete)?;
            if takes_wishes || id > timer.id {
                return Err(Error::Malformed("a timer's id"));
            }
        }

        let times = [timer.interval.0, timer.interval.1, timer.left.0, timer.left.1];
        self.write(place, times.as_bytes(), STEP)?;
        let set = Call::new(nr::TIMER_SETTIME, [timer.id as u64, 0, place, 0]);
        self.injector.call_checked(&self.caller, STEP, set)?;
        Ok(())
    }
}
