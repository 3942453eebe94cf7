//! Tests the node's on-disk cache of file contents. When a home connects again later, the node need not fetch
//! files again, and guests never read wrong data.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use afield_e2e::{Arena, Job, Mode, modes, require, script, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::common::outage::until_guest;

modes! {
    ahead [remote]: |mode| with_file(mode, ahead);
    warm [remote]: |mode| with_file(mode, warm);
    large_program [remote]: |mode| with_file(mode, large_program);
    large_data [remote]: |mode| with_file(mode, large_data);
    small_files [remote]: |mode| with_file(mode, small_files);
    system [remote]: |mode| with_file(mode, system);
    tampered [remote]: |mode| with_file(mode, tampered);
    other_home [remote]: |mode| with_file(mode, other_home);
    bounded [remote]: |mode| with_file(mode, bounded);
    none [remote]: |mode| with_file(mode, none);
    full [remote]: |mode| with_file(mode, full);
    changed [remote]: |mode| with_file(mode, changed);
    overtaking [remote]: |mode| with_file_in(Arena::with_pause_points(mode), overtaking);
}

/// Size of the test file.
const FILE_BYTES: u64 = 3_000_000;

/// Upper bound on the bytes that a job transfers when the node already has the test file's contents.
const REST_BYTES: u64 = 400_000;

fn with_file(mode: Mode, run: fn(&mut Arena, &str)) {
    with_file_in(Arena::new(mode), run);
}

fn with_file_in(mut arena: Arena, run: fn(&mut Arena, &str)) {
    // Hashes are cached only on file systems where writes through a mapping are detectable.
    let kind = Command::new("stat")
        .args(["-f", "-c", "%t"])
        .arg(arena.work())
        .output();
    let kind = String::from_utf8(kind.expect("stat runs").stdout).expect("a number");
    if !["ef53", "58465342", "9123683e", "f2f52010", "ca451a4e"].contains(&kind.trim()) {
        afield_runner::missing("the temporary directory's file system");
    }
    arena.prepare(&format!(
        "head -c {FILE_BYTES} /dev/urandom > data; md5sum < data > sum"
    ));
    let sum = fs::read_to_string(arena.work().join("sum")).expect("just written");
    run(&mut arena, &sum);
    arena.expect_clean();
}

/// Reads the test file in a guest, over a new connection to the node. Returns the number of bytes that home
/// sent to the node.
#[track_caller]
fn read(arena: &Arena, sum: &str) -> u64 {
    read_as(arena, sum, &[])
}

#[track_caller]
fn read_as(arena: &Arena, sum: &str, environment: &[(&str, &Path)]) -> u64 {
    sent_for(arena, "md5sum < data; md5sum < data", &sum.repeat(2), environment)
}

/// Runs a script natively and with a new agent. Returns the number of bytes that home sent to the node.
#[track_caller]
fn compare(arena: &Arena, words: &str) -> u64 {
    arena.prepare(&format!("({words}) > native"));
    let native = fs::read_to_string(arena.work().join("native")).expect("just written");
    let bytes = sent_for(arena, words, &native, &[]);
    settled(arena);
    bytes
}

#[track_caller]
fn sent_for(arena: &Arena, words: &str, output: &str, environment: &[(&str, &Path)]) -> u64 {
    let at_home = |mut job: Job| {
        let own = environment
            .iter()
            .map(|(name, value)| ((*name).into(), (*value).into()));
        job.environment.extend(own);
        arena.run(&job)
    };
    let outcome = at_home(script(arena, words));
    outcome.expect_exit(0);
    assert_eq!(outcome.output(), output, "{}", outcome.message());
    let listed = at_home(arena.afield(&["ps", "--links", "--json"])).output();
    at_home(arena.afield(&["agent", "stop"])).expect_exit(0);
    bytes_out(&listed)
}

fn bytes_out(listed: &str) -> u64 {
    let count = |line: &str| -> Option<u64> {
        line.trim()
            .trim_end_matches(',')
            .strip_prefix("\"bytes_out\": ")?
            .parse()
            .ok()
    };
    listed.lines().find_map(count).expect("one link")
}

/// Builds a script job on the node, with file caching enabled.
fn script(arena: &Arena, script: &str) -> Job {
    let mut job = arena.afield_script(script);
    job.environment.push(("AFIELD_FILES_CACHE".into(), "true".into()));
    job
}

/// All files below a folder.
fn files(folder: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(folder) else {
        return Vec::new();
    };
    let paths = entries.flatten().map(|entry| entry.path());
    paths
        .flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] })
        .collect()
}

/// Lists the chunk files in the node's content cache.
fn pieces(arena: &Arena) -> Vec<PathBuf> {
    pieces_in(&arena.node_cache())
}

fn pieces_in(folder: &Path) -> Vec<PathBuf> {
    let mut files = files(folder);
    files.retain(|path| !path.ends_with("total") && !path.ends_with("afield-evicted"));
    files
}

/// Waits for the node daemon's children, one per connected home, to exit. After that, the node's disk cache
/// no longer changes.
#[track_caller]
fn settled(arena: &Arena) {
    let node = arena.node_pid();
    let is_session = |process: &afield_e2e::Process| Some(process.parent) == node;
    let left = arena
        .watch()
        .until_none(std::time::Duration::from_secs(10), is_session);
    assert!(left.is_empty(), "{left:?}");
}

/// With read-ahead, reading a file sequentially takes a few round trips instead of one per 128 KiB kernel
/// request.
fn ahead(arena: &mut Arena, sum: &str) {
    arena.start_node();
    let mut job = arena.start(&script(arena, "md5sum < data; exec sleep 1000"));
    job.until_output(sum);
    let pid = job.pid().to_string();
    let explained = arena.json(&["explain", "--json", &pid]);
    let reads = explained["all"]["causes"]["miss"]["operations"]["read"]["trips"].as_u64();
    // The kernel reads 128 KiB at a time, which would be 23 requests for this file, plus those for the
    // programs.
    let programs = fs::metadata("/bin/sh").expect("it is there").len() / (128 << 10);
    assert!(reads.is_some_and(|reads| reads < 10 + programs), "{explained:#}");
    kill_process(Pid::from_raw(job.pid()).expect("a child's"), Signal::TERM).expect("it lives");
    job.wait();
}

/// A later job reads a file from the node's disk cache instead of from home. This holds over a new
/// connection, and even after the node restarts.
fn warm(arena: &mut Arena, sum: &str) {
    arena.start_node();
    let cold = read(arena, sum);
    assert!(cold > FILE_BYTES, "{cold}");
    settled(arena);
    let warm = read(arena, sum);
    assert!(warm < REST_BYTES, "{warm} bytes after {cold}");
    settled(arena);
    arena.restart_node();
    let again = read(arena, sum);
    assert!(again < REST_BYTES, "{again} bytes after {cold}");
}

/// Scattered faults in a program beyond the size limit for other files fetch it in blocks, and only once.
fn large_program(arena: &mut Arena, _: &str) {
    require(&["python3"]);
    let program = "import mmap, os
memory = mmap.mmap(os.open('large', 0), 0, prot=mmap.PROT_READ); memory.madvise(mmap.MADV_RANDOM)
print(sum(memory[(256 << 20) + (page * 611 % 2048 << 12)] for page in range(2048)))";
    arena.write("fault.py", program);
    arena.prepare("cp /bin/true large; truncate -s 256M large; head -c 8M /dev/urandom >> large; python3 -S fault.py > native");
    arena.start_node();

    let json = |words: &[&str]| {
        serde_json::from_slice::<Value>(&arena.run(&arena.afield(words)).stdout).expect("JSON")
    };
    let [(reads, _), (_, bytes)] = [(); 2].map(|()| {
        let job = arena.start(&script(arena, "python3 -S fault.py | cmp - native"));
        let pid = job.pid().to_string();
        job.wait().expect_exit(0);
        let reads =
            json(&["explain", "--json", &pid])["all"]["causes"]["miss"]["operations"]["read"]["trips"]
                .as_u64();
        let bytes = json(&["ps", "--links", "--json"])[0]["bytes_out"]
            .as_u64()
            .expect("a count");

        arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
        settled(arena);
        (reads, bytes)
    });
    assert!(
        reads < Some(200) && bytes < 2 << 20,
        "{reads:?} reads, then {bytes} bytes"
    );
}

/// Of a file of any size, only the parts that are read cross the link, and only once.
fn large_data(arena: &mut Arena, _: &str) {
    let tail = "tail -c 9000000 large | cksum";
    arena.configure_node("[contents]\nbytes_max = '20G'\n");
    arena.prepare("truncate -s 9G large; head -c 9000000 /dev/urandom >> large");
    arena.start_node();

    let cold = compare(arena, tail);
    arena.restart_node();
    let warm = compare(arena, tail);
    arena.prepare("touch -r large then; echo new | dd of=large bs=1M seek=9222 conv=notrunc status=none; touch -r then large");
    let changed = compare(arena, tail);
    assert!(
        (9_000_000..10_000_000).contains(&cold) && warm < REST_BYTES && changed < 2 * REST_BYTES,
        "{cold} {warm} {changed}"
    );
}

/// Small files go with the replies to their opens, unless an earlier agent has sent them.
fn small_files(arena: &mut Arena, _: &str) {
    arena.prepare("mkdir parts; split -b 30000 data parts/");
    arena.start_node();

    let [cold, warm] = [(); 2].map(|()| compare(arena, "cksum parts/*"));
    assert!(cold > FILE_BYTES && warm < REST_BYTES, "{cold} {warm}");
}

/// A node neither fetches nor caches a file from home's `/usr` if it has an identical copy. In this test it
/// always has one, since home and the node are the same machine.
fn system(arena: &mut Arena, _: &str) {
    require(&["perl"]);
    let program = fs::canonicalize("/usr/bin/perl").expect("it is there");
    let bytes = fs::metadata(&program).expect("it is there").len();
    arena.prepare(
        &format!("md5sum < {0} > sum; ln -s {0} data", program.display())
            .replace("> sum; ln", "> sum; ln -f"),
    );
    let sum = fs::read_to_string(arena.work().join("sum")).expect("just written");
    arena.start_node();
    let cold = read(arena, &sum);
    assert!(
        bytes > REST_BYTES && cold < REST_BYTES,
        "{cold} bytes for {bytes}"
    );
}

/// Corrupted chunks in the node's on-disk content cache are fetched from home and cached again.
fn tampered(arena: &mut Arena, sum: &str) {
    arena.start_node();
    read(arena, sum);
    settled(arena);
    let kept = pieces(arena);
    assert!(kept.len() as u64 >= FILE_BYTES / 65536, "{}", kept.len());
    for (number, path) in kept.iter().enumerate() {
        let mut piece = fs::read(path).expect("the test may");
        match number % 3 {
            0 => piece.truncate(number),
            1 => piece[0] ^= 1,
            _ => piece.extend_from_slice(b"more"),
        }
        fs::write(path, piece).expect("the test may");
    }
    let again = read(arena, sum);
    assert!(again > FILE_BYTES, "{again}");
    settled(arena);
    let warm = read(arena, sum);
    assert!(warm < REST_BYTES, "{warm}");
}

/// A node does not share its cached file contents between homes that authenticate with different keys.
fn other_home(arena: &mut Arena, sum: &str) {
    arena.start_node();
    let config = arena.work().join("other-config");
    arena.make_folder(&config);
    arena.make_folder(&config.join("afield"));
    let trusted = fs::read(arena.config().join("afield/trusted_nodes")).expect("the node was started");
    fs::write(config.join("afield/trusted_nodes"), trusted).expect("the folder is ours");
    let other = [("XDG_CONFIG_HOME", config.as_path())];
    let mut key = arena.afield(&[]);
    key.environment
        .push(("XDG_CONFIG_HOME".into(), config.clone().into()));
    let keys = [arena.fingerprint(arena.afield(&[])), arena.fingerprint(key)];
    assert_ne!(keys[0], keys[1]);
    // At the default priority, concurrent tests could starve the guests.
    arena.admit(&keys.map(|key| format!("priority=normal {key}\n")).concat());
    read(arena, sum);
    settled(arena);
    let first = read_as(arena, sum, &other);
    assert!(
        first > FILE_BYTES,
        "{first} bytes came of what another home has sent"
    );
    settled(arena);
    let second = read_as(arena, sum, &other);
    assert!(second < REST_BYTES, "{second}");
}

/// The node's on-disk content cache stays within its configured size limit (`bytes_max`), and guests still
/// read correct data.
fn bounded(arena: &mut Arena, sum: &str) {
    arena.configure_node("[contents]\nbytes_max = 1000000\n");
    arena.start_node();
    for _ in 0..2 {
        read(arena, sum);
        settled(arena);
        let length = |piece| fs::metadata(piece).expect("no session is left").len();
        let bytes: u64 = pieces(arena).into_iter().map(length).sum();
        assert!((500_000..=1_000_000).contains(&bytes), "{bytes}");
    }
}

/// `bytes_max = 0` disables the node's on-disk content cache.
fn none(arena: &mut Arena, sum: &str) {
    arena.configure_node("[contents]\nbytes_max = 0\n");
    arena.start_node();
    for _ in 0..2 {
        let bytes = read(arena, sum);
        assert!(bytes > FILE_BYTES, "{bytes}");
    }
    assert_eq!(pieces(arena), [""; 0].map(PathBuf::from));
}

/// Reads still succeed when the node's disk fills up before its content cache reaches the configured size
/// limit.
fn full(arena: &mut Arena, sum: &str) {
    let folder = arena.node_cache();
    fs::create_dir_all(&folder).expect("the test may");
    let owner = fs::metadata(arena.node_config()).map(|status| std::os::unix::fs::MetadataExt::uid(&status));
    let options = format!("size=1M,mode=700,uid={}", owner.expect("it is there"));
    // Mount in a private namespace: a visible mount change would invalidate other tests' caches.
    let mut holder = Command::new("unshare")
        .args(["--mount", "sh", "-c"])
        .arg("mount -t tmpfs -o \"$1\" tmpfs \"$0\" && echo mounted && exec sleep 1000")
        .arg(&folder)
        .arg(options)
        .stdout(Stdio::piped())
        .spawn()
        .expect("unshare starts");
    let mut printed = [0; 7];
    let output = holder.stdout.as_mut().expect("a pipe");
    if output.read_exact(&mut printed).is_err() {
        holder.wait().expect("it has ended");
        afield_runner::missing("the right to mount");
    }
    arena.start_node_with_mounts_of(holder.id());
    for _ in 0..2 {
        let bytes = read(arena, sum);
        assert!(bytes > FILE_BYTES - (1 << 20), "{bytes}");
        settled(arena);
    }
    let seen_there = format!("/proc/{}/root{}", holder.id(), folder.display());
    assert!(!pieces_in(Path::new(&seen_there)).is_empty());
    arena.stop_node();
    holder.kill().and_then(|()| holder.wait()).expect("it lives");
}

/// The node's content cache never gives a guest stale data, even if a file changes without changing its size
/// or timestamps.
fn changed(arena: &mut Arena, sum: &str) {
    arena.start_node();
    read(arena, sum);
    settled(arena);
    let data = arena.work().join("data");
    // Change the file between sessions.
    arena.prepare(script!("contents/changed.sh"));
    let other = fs::read_to_string(arena.work().join("sum")).expect("just written");
    assert_ne!(sum, other);
    read(arena, &other);
    settled(arena);
    // The guest changes the file during a session.
    let words = "md5sum < data; printf a | dd of=data bs=1 seek=5 conv=notrunc status=none; md5sum < data; \
                  echo now; read line; md5sum < data; truncate -s 2999999 data; md5sum < data; cat data data | md5sum";
    let mut job = script(arena, words);
    job.stdin = afield_e2e::Stdin::Pipe(b"go\n".to_vec());
    let mut native = arena.afield(&[]);
    native.arguments = vec!["sh".into(), "-c".into(), words.into()];
    native.stdin = job.stdin.clone();
    let before = fs::read(&data).expect("it is there");
    let afield = arena.run(&job).output();
    fs::write(&data, &before).expect("the test may");
    assert_eq!(afield, arena.run(&native).output());
    fs::write(&data, &before).expect("the test may");
    read(arena, &other);
}

/// A file whose `open` is answered during an invalidation still comes from the cache.
fn overtaking(arena: &mut Arena, sum: &str) {
    require(&["perl"]);
    // The `open` has to ask home, which prefetches what an earlier job has read, but no new file.
    arena.lengthen_timers("recent-changes");
    arena.start_node();
    read(arena, sum);
    settled(arena);
    arena.prepare("cp data copy; touch removed");

    // Nothing from home can wake the guest during an invalidation, so the test writes to the guest's own pipe.
    let program = r#"$| = 1; stat "copy"; stat "removed"; pipe $in, $out; print fileno $out, " ready\n"; sysread $in, $_, 1;
        open $file, "copy"; open STDIN, "<&", $file; exec "md5sum""#;
    let mut job = arena.start(&script(arena, &format!("exec perl -e '{program}'")));
    job.until_output("4 ready\n");
    let guest = format!("/proc/{}", until_guest(arena, "(perl)").as_raw_nonzero());
    // Home shows the output before the guest has the answer, which would wait for the invalidation.
    until("the read of the pipe", || {
        fs::read_to_string(format!("{guest}/wchan")).ok()?.find("pipe_")
    });
    let before = bytes_out(&arena.output("afield ps --links --json"));

    let hold = arena.hold("session-invalidate");
    arena.prepare("rm removed");
    arena.until_held(&hold);
    fs::write(format!("{guest}/fd/4"), "x").unwrap();
    until("the stop that follows an overtaking reply", || {
        fs::read_to_string(format!("{guest}/stat"))
            .ok()?
            .find("(perl) t")?;
        fs::symlink_metadata(format!("{guest}/fd/5")).ok()
    });
    arena.release(hold);

    assert_eq!(job.wait().output(), format!("4 ready\n{sum}"));
    let bytes = bytes_out(&arena.output("afield ps --links --json")) - before;
    assert!(bytes < REST_BYTES, "{bytes} bytes");
}
