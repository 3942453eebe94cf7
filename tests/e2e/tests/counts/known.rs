//! Tests that guests do not wait for what the node knows, and that caches degrade gradually at their limits.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, modes, require};
use serde_json::Value;

modes! {
    own_files [remote]: |mode| run(mode, own_files);
    cgroup_limits [remote]: |mode| run(mode, cgroup_limits);
    machine_facts [remote]: |mode| run(mode, machine_facts);
    inherited_lock [remote]: |mode| run(mode, inherited_lock);
    standard_descriptors [remote]: |mode| run(mode, standard_descriptors);
    foreign_file [remote]: |mode| run(mode, foreign_file);
    writable_directories [remote]: |mode| run(mode, writable_directories);
    changed_directories [remote]: |mode| run(mode, changed_directories);
    large_directory [remote]: |mode| run(mode, large_directory);
    capabilities [remote]: |mode| run(mode, capabilities);
    extended_file [remote]: |mode| run(mode, extended_file);
    empty_file [remote]: |mode| run(mode, empty_file);
    other_mount [long_remote]: other_mount;
}

fn run(mode: Mode, test: fn(&Arena)) {
    require(&["python3"]);

    let mut arena = Arena::undisturbed(mode);
    arena.start_node();
    test(&arena);
    arena.expect_clean();
}

/// Runs a job on the node, and returns its round trips by cause and operation.
fn explain(arena: &Arena, words: &[&str]) -> Value {
    explain_under(arena, &[], words)
}

/// Like [`explain`], but `wrapper` executes afield.
fn explain_under(arena: &Arena, wrapper: &[&str], words: &[&str]) -> Value {
    let mut job = Job::new(Duration::from_mins(1));
    job.arguments = arena.prefix();
    job.arguments.insert(2, "--stay".into());
    job.arguments.extend(words.iter().map(Into::into));
    job.arguments.splice(..0, wrapper.iter().map(Into::into));
    let running = arena.start(&job);
    let pid = running.pid().to_string();
    running.wait().expect_exit(0);

    let mut explained = arena.json(&["explain", "--json", &pid]);
    explained["all"]["causes"].take()
}

#[track_caller]
fn expect_trips(arena: &Arena, script: &str, trips_max: u64) {
    let causes = explain(arena, &["bash", "-ec", script]);
    let all = causes.as_object().expect("the causes").values();
    let trips: u64 = all.filter_map(|cause| cause["trips"].as_u64()).sum();
    assert!(trips <= trips_max, "{trips} round trips: {causes:#}");
}

/// Runs `script` twice, and limits the round trips of the second run.
#[track_caller]
fn expect_warm_trips(arena: &Arena, script: &str, trips_max: u64) {
    explain(arena, &["bash", "-ec", script]);
    expect_trips(arena, script, trips_max);
}

/// Round trips of a warm `bash` that does nothing, with room for pages that the node's kernel has evicted. Each
/// script repeats its work often enough to exceed this if any part of it waits.
const SHELL_TRIPS_MAX: u64 = 30;

fn own_files(arena: &Arena) {
    let script = "for i in {1..50}; do
        for file in /proc/{self,$$}/{maps,statm,fdinfo/0} /proc/{meminfo,sys/vm/overcommit_memory} \
            /sys/devices/system/cpu/online; do read -r _ < $file; done
        [ -e /proc/self/exe -a -e /dev/fd/0 ]; : /sys/kernel/mm/*
    done
    exec 9< /bin/sh; links=(); for i in {1..50}; do links+=(/proc/self/{fd/9,exe,cwd}); done
    exec readlink ${links[@]} > /dev/null";
    expect_warm_trips(arena, script, SHELL_TRIPS_MAX);
}

fn cgroup_limits(arena: &Arena) {
    let groups = afield_linux::cgroup::Groups::of("self");
    let files = groups
        .directories()
        .iter()
        .flat_map(|group| ["memory.max", "memory.limit_in_bytes"].map(|name| group.join(name)));
    let Some(file) = files.into_iter().find(|file| file.exists()) else {
        afield_runner::skip("this process has no memory cgroup");
    };

    // Unlike the shell, `cat` also calls `fstat`.
    let script = format!(
        "exec cat {} > /dev/null",
        format!("'{}' ", file.display()).repeat(50)
    );
    expect_warm_trips(arena, &script, SHELL_TRIPS_MAX);
}

fn machine_facts(arena: &Arena) {
    let script = "shopt -s nullglob; for i in {1..50}; do
        for file in /proc/{filesystems,self/cgroup,sys/kernel/osrelease} /sys/bus/pci/devices/*/vendor; do read -r _ < $file; done
        [ -e /sys/class/mem/null/dev -a ! -e /sys/class/mem/none ]; : /sys/class/mem/*/*
    done";
    expect_warm_trips(arena, script, SHELL_TRIPS_MAX);
}

/// Closing a duplicate releases no `flock`.
fn inherited_lock(arena: &Arena) {
    let script = "exec 9> lock; flock 9; for i in {1..50}; do exec 8>&9 8>&-; done";
    expect_warm_trips(arena, script, SHELL_TRIPS_MAX);
}

fn standard_descriptors(arena: &Arena) {
    let script = "import os, select
poller = select.poll()
for number in range(3): poller.register(number, 0); os.fstat(number)
poller.poll(0)";
    let causes = explain(arena, &["/usr/bin/python3", "-c", script]);
    let mut operations = causes["home_call"]["operations"]
        .as_object()
        .into_iter()
        .flatten();
    assert!(
        !operations.any(|(name, _)| name.contains("descriptor")),
        "{causes:#}"
    );

    // A file's attributes may change, but it never hangs up.
    let wrapper = ["/bin/sh", "-c", "exec \"$@\" > log 2>&1", "sh"];
    let causes = explain_under(arena, &wrapper, &["/usr/bin/python3", "-c", script]);
    assert!(!causes.to_string().contains("poll"), "{causes:#}");
}

fn capabilities(arena: &Arena) {
    let program = "import ctypes
header, sets = (ctypes.c_uint * 2)(0x20080522), (ctypes.c_uint * 6)()
assert not any(ctypes.CDLL(None).capget(header, sets) for _ in range(100))";
    expect_warm_trips(arena, &format!("exec python3 -Sc '{program}'"), SHELL_TRIPS_MAX);
}

/// Linkers extend their output and then fill it through a mapping.
fn extended_file(arena: &Arena) {
    let program = "import mmap, os
for extend in os.ftruncate, lambda file, size: os.posix_fallocate(file, 0, size):
    file = os.open(\"out\", os.O_RDWR | os.O_CREAT); extend(file, 16 << 20)
    assert mmap.mmap(file, 0)[::4096] == bytes(4096); os.unlink(\"out\")";
    expect_warm_trips(arena, &format!("exec python3 -Sc '{program}'"), SHELL_TRIPS_MAX);
}

/// pytest empties the files that capture a test's output, whether or not they hold any.
fn empty_file(arena: &Arena) {
    let program = "import os
file = open(os.open(\".\", os.O_RDWR | os.O_TMPFILE), \"r+b\", 0)
for text in [bytes(9), *100 * [bytes()]]:
    file.write(text); file.seek(0); assert file.read() == text; file.seek(0); file.truncate()";
    expect_warm_trips(arena, &format!("exec python3 -Sc '{program}'"), SHELL_TRIPS_MAX);
}

/// One lookup shows the node all names that home has removed.
fn changed_directories(arena: &Arena) {
    arena.prepare("mkdir out; touch out/{1..60}");
    explain(arena, &["bash", "-ec", "[ -e out/1 ]"]);
    arena.prepare("rm out/*");
    expect_trips(
        arena,
        "for name in out/{1..60}; do [ ! -e $name ]; done",
        SHELL_TRIPS_MAX,
    );
}

/// Home cannot rule out that another user's new file is being written through a mapping.
fn foreign_file(arena: &Arena) {
    std::fs::write(arena.work().join("data"), vec![7; 3 << 20]).expect("root may");
    expect_warm_trips(arena, "exec dd if=data of=/dev/null bs=2k status=none", 1536 / 8);
}

/// Home tracks write permission for only a few directories. Checking more must not cost their cached entries.
fn writable_directories(arena: &Arena) {
    arena.prepare("mkdir {1..8}; touch {1..8}/{1..20}");
    let script = "for i in {1..5}; do for d in {1..8}; do [ -w $d ]; for f in $d/{1..20}; do [ -e $f ]; done; done; done";
    expect_warm_trips(arena, script, 5 * 4 + SHELL_TRIPS_MAX);
}

/// The directory has too many entries to be listed with their attributes.
fn large_directory(arena: &Arena) {
    arena.prepare("mkdir d; touch d/{1..5000}");
    explain(arena, &["bash", "-c", ":"]);
    let script = "for i in {1..5000}; do [ -e d/$i ]; done";
    expect_trips(arena, script, 100);
}

/// Home closes idle files on a mount that may be unmounted, after a few seconds.
fn other_mount(mode: Mode) {
    let arena = &mut Arena::undisturbed(mode);
    arena.shorten_timer("idle-files");
    arena.start_node();

    let place = std::path::Path::new("/dev/shm").join(format!("afield-e2e-{}", std::process::id()));
    arena.prepare(&format!(
        "mkdir {0}; cd {0}; mkdir {{1..1500}}; for i in *; do echo $i > $i/f; done",
        place.display()
    ));
    let script = format!(
        "for i in {{1..1500}}; do read -r x < {}/$i/f; [ $x = $i ]; done",
        place.display()
    );

    explain(arena, &["bash", "-ec", &script]);
    std::thread::sleep(Duration::from_secs(4));
    expect_trips(arena, &script, 30 + SHELL_TRIPS_MAX);
    std::fs::remove_dir_all(place).expect("root may");
    arena.expect_clean();
}
