//! Moves real programs between pid namespaces on this machine and checks that their output is unchanged.

#[macro_use(test)]
extern crate afield_runner;
use afield_runner::main;

mod support;

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use afield_image::{Image, StoppedProcess, capture};
use afield_linux::Pid;
use afield_linux::arch::{Call, nr};
use afield_linux::inject::{Injection, Injector};
use support::{Directory, Running};

const PLAIN: &str = "ready
slept 0 well
memory same, file changed, shared seen again, hidden; handled 0 then 2; ticks 1; name plain-name; program plain; pid kept
";

#[test]
fn program_resumes_after_a_move() {
    let directory = Directory::create();
    let program = directory.build("plain.c");
    let running = Running::start(&directory, &mut Command::new(program));
    running.await_line("ready");
    let moved = running.relocate(&directory);
    assert_eq!(moved.let_finish(), PLAIN);
}

const THREADS: &str = "ready
poll: well
futex: well
compute: right
condition: right
signal: right
unlock: Success
late thread: right
";

#[test]
fn thread_state_is_preserved() {
    let directory = Directory::create();
    let program = directory.build("threads.c");
    let running = Running::start(&directory, &mut Command::new(program));
    running.await_line("ready");
    // After `restart_syscall` the original call number is lost, but a second move must preserve the
    // deadlines.
    let deadlines = |image: &Image| -> Vec<_> { image.threads.iter().map(|thread| thread.wait).collect() };
    let (mut first, mut second) = (Vec::new(), Vec::new());
    let moved = running.relocate_as(&directory, |image| first = deadlines(image));
    let moved = moved.relocate_as(&directory, |image| second = deadlines(image));
    assert_eq!(first.iter().flatten().count(), 2);
    assert_eq!(first, second);
    assert_eq!(moved.finish(), THREADS);
}

const PYTHON: &str = "
import hashlib, threading, time, json, re, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
results = {}
def work(name):
    state = name.encode()
    for index in range(60_000):
        state = hashlib.sha256(state + str(index).encode()).digest()
        if index == 2_000 and name == 'a': print('ready', flush=True)
    results[name] = state.hex()
threads = [threading.Thread(target=work, args=(name,)) for name in 'abc']
[thread.start() for thread in threads]
time.sleep(0.3)
[thread.join() for thread in threads]
signal.sigwait([signal.SIGTERM])
print(json.dumps(results, sort_keys=True), re.sub('a+', 'b', 'caat'), len(open(__file__).read()) if '__file__' in globals() else 0)
";

#[test]
fn python_resumes_computing() {
    afield_runner::require(&["/usr/bin/python3"]);

    let directory = Directory::create();
    let python = || {
        let mut command = Command::new("/usr/bin/python3");
        command.args(["-c", PYTHON]);
        command
    };
    let natively = Running::start(&Directory::create(), &mut python()).let_finish();
    let running = Running::start(&directory, &mut python());
    running.await_line("ready");
    assert_eq!(running.relocate(&directory).let_finish(), natively);
}

#[test]
fn unmoved_process_resumes_in_place() {
    let directory = Directory::create();
    let program = directory.build("threads.c");
    let running = Running::start(&directory, &mut Command::new(program));
    running.await_line("ready");
    let held = StoppedProcess::stop(running.pid).unwrap();
    capture(&held.threads, &held.sleepers).unwrap();
    held.release();
    assert_eq!(running.finish(), THREADS);
}

#[test]
fn a_process_leaves_its_home_and_comes_back() {
    let directory = Directory::create();
    let program = directory.build("threads.c");
    let running = Running::start(&directory, &mut Command::new(program));
    running.await_line("ready");
    let moved = running.depart(&directory);
    running.come_home(moved, &directory);
    // This test, as the parent, has observed only the final exit.
    assert_eq!(running.finish(), THREADS);
}

#[test]
fn a_program_that_writes_all_the_time_is_moved_while_it_runs() {
    let directory = Directory::create();
    // Shared with the end-to-end tests, whose long run uses new seeds.
    let program = directory.build("../../../../../tests/e2e/programs/rewriting.c");
    let running = Running::start(&directory, Command::new(program).arg("1"));
    running.await_line("ready");
    let moved = running.relocate_ahead(&directory, 3, |_| {});
    // Let the program keep working on the restored memory.
    moved.await_work();
    moved.signal("-USR1");
    assert_eq!(moved.finish(), "ready\nall is as it was written\n");
}

#[test]
fn a_program_that_is_loading_a_library_is_moved_while_it_runs() {
    let directory = Directory::create();
    let program = directory.build("loading.c");
    let running = Running::start(&directory, &mut Command::new(program));
    running.await_line("reserved");
    let moved = running.relocate_ahead(&directory, 1, |running| {
        running.signal("-USR1");
        running.await_line("loaded");
    });
    moved.signal("-USR1");
    assert_eq!(moved.finish(), "reserved\nloaded\nits data\n");
}

#[test]
fn a_kernel_of_another_build_has_other_code() {
    let directory = Directory::create();
    let program = directory.build("plain.c");
    let running = Running::start(&directory, &mut Command::new(program));
    running.await_line("ready");
    // The last byte of the vDSO is not part of any function.
    let differ = |image: &mut Image| *image.vdso.last_mut().unwrap() ^= 1;
    let moved = running
        .relocate_as(&directory, differ)
        .relocate_as(&directory, differ);
    assert_eq!(moved.let_finish(), PLAIN);
}

fn start_arm_program(directory: &Directory, arguments: &[&str]) -> Running {
    if afield_linux::arch::NAME != "aarch64" {
        afield_runner::skip("needs an Arm CPU");
    }

    let running = Running::start(directory, Command::new(directory.build("arm.c")).args(arguments));
    running.await_line("ready");
    running
}

#[test]
fn arm_state_is_preserved() {
    let directory = Directory::create();
    let running = start_arm_program(&directory, &[]);
    let moved = running.relocate(&directory).relocate(&directory);
    assert_eq!(moved.let_finish(), "ready\nintact\n");
}

#[test]
fn arm_state_that_cannot_move_is_named() {
    let sme = afield_image::local_cpu()
        .features
        .has("sme")
        .then_some(("sme", "SME"));
    for (argument, name) in [("tags", "MTE")].into_iter().chain(sme) {
        let directory = Directory::create();
        let running = start_arm_program(&directory, &[argument]);
        let held = StoppedProcess::stop(running.pid).unwrap();
        let refusal = capture(&held.threads, &held.sleepers).unwrap_err().to_string();
        held.release();

        assert!(refusal.contains(name), "{refusal}");
        assert_eq!(running.let_finish(), "ready\nintact\n");
    }
}

#[test]
fn arm_state_survives_a_tracer_that_ends_during_a_call() {
    let directory = Directory::create();
    let running = start_arm_program(&directory, &[]);

    for tid in afield_linux::proc::threads(running.pid).unwrap() {
        let held = StoppedProcess::stop_for(running.pid, Injection::Recoverable).unwrap();
        let mut injector = Injector::with(running.pid, held.injection).unwrap();
        let caller = injector.prepare(tid).unwrap();
        let abandoned = injector.run_with(&caller, |results| {
            if !results.is_empty() {
                held.release();
            }
            results.is_empty().then(|| Call::new(nr::GETPID, []))
        });
        assert!(abandoned.is_err());

        // The injector's end removes the code, which unblocks the signals last.
        let blocked = || afield_linux::proc::Status::of(tid).unwrap().mask("SigBlk");
        support::await_some("the thread's return", || blocked().filter(|mask| mask & 1 == 0));
    }
    assert_eq!(running.let_finish(), "ready\nintact\n");
}

/// Without Yama the `prctl` has no effect, but all other steps are the same.
#[test]
fn nobody_notices_a_permission_given_through_an_ancestor() {
    let directory = Directory::create();
    let mut command = Command::new(directory.build("family.c"));
    let mut parent = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(parent.stdout.take().unwrap()).lines();
    let children = lines.next().unwrap().unwrap();

    let pid = Pid::of(&parent);
    for is_held in [false, true] {
        let held = is_held.then(|| StoppedProcess::stop(pid).unwrap());
        for child in children.split(' ') {
            afield_image::yama::permit_through(pid, child.parse().unwrap()).unwrap();
        }
        held.inspect(StoppedProcess::release);
    }

    assert!(parent.wait().unwrap().success());
    assert_eq!(lines.next().unwrap().unwrap(), "0 0 0 0 stops 0");
}

#[test]
fn a_process_is_stopped_whichever_thread_executes() {
    for thread in ["main", "other"] {
        let directory = Directory::create();
        let running = Running::start(
            &directory,
            Command::new(directory.build("executing.c")).arg(thread),
        );
        let stop_repeatedly = || {
            for round in 0..400 {
                let held = StoppedProcess::stop(running.pid).unwrap();
                let mut tids = Vec::from_iter(held.threads.iter().map(|thread| thread.outer));
                assert_eq!(tids[0], running.pid);
                assert!(
                    tids.iter()
                        .all(|&tid| afield_linux::ptrace::registers(tid).is_ok())
                );

                let mut all = afield_linux::proc::threads(running.pid).unwrap();
                all.sort();
                tids.sort();
                assert_eq!(tids, all);

                // This varies the point at which the next stop finds the program.
                held.release();
                std::thread::sleep(std::time::Duration::from_micros(round * 3));
            }
        };

        // Like the agent, the tracer is not the parent.
        std::thread::scope(|scope| _ = scope.spawn(stop_repeatedly));
        running.await_line("ready");
    }
}
