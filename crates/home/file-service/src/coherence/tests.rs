//! Tests that changes to home's files invalidate the nodes' caches. The tests use real files, which other
//! processes modify.

use std::ffi::CString;
use std::fs;
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Weak;
use std::time::{Duration, Instant};

use afield_abi::fuse::Attributes;
use afield_link::invalidation::decode;
use afield_link::piggyback::{Piggyback, PiggybackFrames};
use rustix::fs::{Mode, OFlags};

use super::subscription::HOT_GRACE_PERIOD;
use super::*;
use crate::test_support;

/// A test inode table that maps inode IDs to descriptors, and to the paths of those that it has closed.
#[derive(Default)]
struct TestInodes(
    Mutex<HashMap<u64, OwnedFd>, rank::HeldTree>,
    Mutex<HashMap<u64, PathBuf>>,
);

impl InodeAccess for TestInodes {
    fn with_descriptor(&self, inode: u64, inspect: &mut dyn FnMut(BorrowedFd<'_>)) -> bool {
        let known = self.0.lock();
        known.get(&inode).map(|file| inspect(file.as_fd())).is_some()
    }

    fn open_last_name(&self, inode: u64) -> Option<OwnedFd> {
        let path = self.1.lock().get(&inode)?.clone();
        rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()
    }

    fn with_reader(&self, _: u64, _: &mut dyn FnMut(BorrowedFd<'_>)) -> bool {
        false
    }

    fn current_attributes(&self, inode: u64) -> Option<Attributes> {
        let known = self.0.lock();
        let stat = rustix::fs::fstat(known.get(&inode)?).ok()?;
        (stat.st_mode & libc::S_IFMT == libc::S_IFREG).then_some(Attributes {
            size: stat.st_size as u64,
            ..Attributes::default()
        })
    }
}

/// Test fixture: a temporary directory and one node's subscription to file changes.
struct Home {
    session: Subscription,
    piggyback: Arc<dyn Piggyback>,
    known: Arc<TestInodes>,
    directory: PathBuf,
}

/// A file cache invalidation that a test has received.
#[derive(Debug, Clone, PartialEq, Eq)]
enum OwnedChange {
    Everything,
    Name(u64, String),
    Attributes(u64),
    Contents(u64),
}

fn list(payload: &[u8]) -> Vec<OwnedChange> {
    let invalidated = |change: Change<'_>| match change {
        Change::Everything => OwnedChange::Everything,
        Change::Name { directory, name } => {
            OwnedChange::Name(directory, String::from_utf8(name.to_vec()).unwrap())
        }
        Change::Attributes { inode } => OwnedChange::Attributes(inode),
        Change::Contents { inode } => OwnedChange::Contents(inode),
    };
    decode(payload)
        .unwrap()
        .changes
        .into_iter()
        .map(invalidated)
        .collect()
}

impl Home {
    fn new() -> Self {
        Self::with(Interface::Fanotify)
    }

    fn with(interface: Interface) -> Self {
        let coherence = Coherence::new(interface).expect("fanotify");
        Self::of(&coherence, None)
    }

    fn of(coherence: &Arc<Coherence>, directory: Option<PathBuf>) -> Self {
        let directory = directory.unwrap_or_else(|| tempfile::tempdir().unwrap().keep());
        let known = Arc::new(TestInodes::default());
        let ways: Weak<TestInodes> = Arc::downgrade(&known);
        let session = coherence.join(ways);
        let piggyback = session.piggyback();
        Self {
            session,
            piggyback,
            known,
            directory,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Watches the file `name` as ID `inode`.
    fn watch(&self, inode: u64, name: &str) -> Arc<Mark> {
        let path = CString::new(self.path(name).into_os_string().into_encoded_bytes()).unwrap();
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = rustix::fs::open(&*path, flags, Mode::empty()).unwrap();
        let kind = rustix::fs::fstat(&file).unwrap().st_mode & libc::S_IFMT;
        let on = FileSystem::of(&file).expect("a file system with events");
        let mark = self.session.watch(inode, kind, on, file.as_fd()).expect("a mark");
        if kind == libc::S_IFREG {
            self.session.probe_writers(&mark, file.as_fd());
        } else if kind == libc::S_IFDIR {
            self.session.is_searchable_by_all(&mark, file.as_fd());
        }
        self.known.0.lock().insert(inode, file);
        mark
    }

    /// Like [`watch`](Self::watch), but keeps no descriptor.
    fn watch_closed(&self, inode: u64, name: &str) -> Arc<Mark> {
        let mark = self.watch(inode, name);
        self.known.0.lock().remove(&inode);
        self.known.1.lock().insert(inode, self.path(name));
        mark
    }

    /// Waits up to ten seconds for the cache invalidation `wanted`.
    ///
    /// The invalidation caused by an `mmap` writer's exit can arrive late, because the mapping stays alive
    /// while another process reads the writer's `/proc` files.
    fn await_invalidation(&self, wanted: OwnedChange) {
        let deadline = Instant::now() + Duration::from_secs(10);
        while !self.invalidations().contains(&wanted) {
            assert!(Instant::now() < deadline, "{wanted:?} is not reported");
            std::thread::yield_now();
        }
    }

    fn invalidations(&self) -> Vec<OwnedChange> {
        let mut news = PiggybackFrames::default();
        self.piggyback.piggyback(None, &mut news);
        list(&news.changes)
    }

    /// Runs a shell script in the test directory, as another process.
    fn run_external(&self, script: &str) {
        let status = test_support::run(
            Command::new("sh")
                .args(["-ec", script])
                .current_dir(&self.directory),
        )
        .unwrap();
        assert!(status.success(), "{script}");
    }

    fn make(&self, name: &str, text: &str) {
        test_support::write(&self.path(name), text);
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        let _ = fs::set_permissions(&self.directory, fs::Permissions::from_mode(0o755));
        let _ = fs::remove_dir_all(&self.directory);
    }
}

macro_rules! with_each_interface {
    ($($test:ident),*) => {$(
        #[test]
        fn $test() {
            use super::Interface::{Fanotify, FanotifyWithoutTargets, Inotify};
            for interface in [Fanotify, FanotifyWithoutTargets, Inotify] {
                println!("{interface:?}");
                super::$test(&super::Home::with(interface));
            }
        }
    )*};
}

mod each_interface {
    with_each_interface!(
        external_file_changes_are_reported,
        external_name_changes_are_reported,
        a_file_that_is_mapped_for_writing_does_not_count_as_watched,
        existing_mapping_is_detected,
        unwatched_files_are_not_reported,
        removed_file_releases_its_mark,
        probes_do_not_cause_further_probes,
        touched_directory_stays_cacheable
    );
}

fn probes_do_not_cause_further_probes(home: &Home) {
    home.make("file", "");
    let mark = home.watch(2, "file");
    home.run_external("cat file");

    for _ in 0..20 {
        assert_eq!((home.invalidations(), mark.writers()), (vec![], Writers::None));
    }
    assert!(home.session.coherence.lock().probes.is_empty());
}

fn touched_directory_stays_cacheable(home: &Home) {
    home.session.set_mixed_credentials();
    home.run_external("mkdir -m 755 d");
    home.watch(3, "d");
    home.known.0.lock().clear();

    home.run_external("touch d");
    assert!(home.invalidations().contains(&OwnedChange::Attributes(3)));
    assert_eq!(home.watch(3, "d").search(), Search::All);
}

fn external_file_changes_are_reported(home: &Home) {
    home.make("file", "text");
    home.watch(2, "file");
    assert_eq!(home.invalidations(), []);
    for (script, expected) in [
        ("echo more >> file", OwnedChange::Contents(2)),
        ("truncate -s 1 file", OwnedChange::Contents(2)),
        ("chmod 600 file", OwnedChange::Attributes(2)),
        ("touch -cd 2001-01-01 file", OwnedChange::Attributes(2)),
        ("ln file other", OwnedChange::Attributes(2)),
        ("mv file moved", OwnedChange::Attributes(2)),
    ] {
        home.run_external(script);
        let invalidated = home.invalidations();
        assert!(invalidated.contains(&expected), "{script}: {invalidated:?}");
        assert!(
            invalidated
                .iter()
                .all(|change| [OwnedChange::Contents(2), OwnedChange::Attributes(2)].contains(change))
        );
        assert_eq!(home.invalidations(), [], "{script}");
    }
    // Write through a hard link in an unwatched directory.
    home.run_external("echo x > other");
    assert!(home.invalidations().contains(&OwnedChange::Contents(2)));
    home.run_external("cat moved > /dev/null");
    assert_eq!(home.invalidations(), []);
}

fn external_name_changes_are_reported(home: &Home) {
    fs::create_dir(home.path("d")).unwrap();
    fs::create_dir(home.path("e")).unwrap();
    home.make("e/known", "");
    home.watch(3, "d");
    home.watch(4, "e/known");
    for (script, name) in [
        ("echo > d/new", "new"),
        ("mkdir d/sub", "sub"),
        ("ln -s x d/link", "link"),
        ("ln e/known d/hard", "hard"),
        ("rm d/new", "new"),
        ("rmdir d/sub", "sub"),
        ("mv d/link d/renamed", "renamed"),
        ("mv d/renamed e/", "renamed"),
        ("mv e/renamed d/", "renamed"),
        ("mkfifo d/pipe", "pipe"),
    ] {
        home.run_external(script);
        let invalidated = home.invalidations();
        assert!(
            invalidated.contains(&OwnedChange::Name(3, name.to_owned())),
            "{script}: {invalidated:?}"
        );
        assert_eq!(
            invalidated.contains(&OwnedChange::Attributes(4)),
            name == "hard",
            "{script}: {invalidated:?}"
        );
    }
    // The watch follows the directory when it is renamed.
    home.run_external("mv d f; echo > f/late");
    assert!(
        home.invalidations()
            .contains(&OwnedChange::Name(3, "late".to_owned()))
    );
}

#[test]
fn own_changes_notify_only_other_sessions() {
    let home = Home::new();
    home.make("file", "");
    home.watch(2, "file");
    home.watch(3, ".");
    let change = |home: &Home| {
        let _changing = home.session.changing();
        home.make("file", "text");
        fs::set_permissions(home.path("file"), fs::Permissions::from_mode(0o600)).unwrap();
        home.make("new", "text");
        fs::remove_file(home.path("new")).unwrap();
    };
    change(&home);
    assert_eq!(home.invalidations(), []);
    let other = Home::of(&home.session.coherence, Some(home.directory.clone()));
    other.watch(20, "file");
    other.watch(30, ".");
    change(&home);
    let invalidated = other.invalidations();
    for expected in [OwnedChange::Contents(20), OwnedChange::Name(30, "new".to_owned())] {
        assert!(invalidated.contains(&expected), "{invalidated:?}");
    }
    assert_eq!(home.invalidations(), []);
    // With two sessions modifying files, the author is ambiguous and both are notified.
    let _changing = other.session.changing();
    change(&home);
    assert!(home.invalidations().contains(&OwnedChange::Contents(2)));
    assert!(other.invalidations().contains(&OwnedChange::Contents(20)));
    // A change by the agent outside of any request.
    drop(_changing);
    home.invalidations();
    home.make("file", "x");
    assert!(home.invalidations().contains(&OwnedChange::Contents(2)));
}

#[test]
fn change_to_aliased_inode_notifies_its_author() {
    let home = Home::new();
    home.make("file", "");
    home.watch(2, "file");
    home.watch(5, "file");
    let changing = home.session.changing();
    home.make("file", "text");
    drop(changing);
    let invalidated = home.invalidations();
    assert!(
        invalidated.contains(&OwnedChange::Contents(2)) && invalidated.contains(&OwnedChange::Contents(5))
    );
}

#[test]
fn invalidation_follows_a_racing_request() {
    let home = Home::new();
    home.make("file", "");
    home.watch(2, "file");
    let begun = home.session.begin();
    home.run_external("echo > file");
    assert!(home.invalidations().contains(&OwnedChange::Contents(2)));
    let trailer = |begun| {
        let mut payload = Vec::new();
        home.session.trailer(begun, None, &mut payload);
        list(&payload)
    };
    assert!(trailer(begun).contains(&OwnedChange::Contents(2)));
    assert_eq!(trailer(home.session.begin()), []);
}

/// A child process that maps a file and writes to the mapping on command.
struct MmapWriter(Child);

impl MmapWriter {
    fn of(home: &Home, name: &str) -> Self {
        afield_runner::require(&["python3"]);

        let script = "import mmap,sys,os\nf=os.open(sys.argv[1],os.O_RDWR)\nm=mmap.mmap(f,4)\nos.close(f)\nprint(flush=True)\n\
            for line in sys.stdin:\n m[0:1]=b'x'\n print(flush=True)\n";
        let child = test_support::start(
            Command::new("python3")
                .args(["-c", script])
                .arg(home.path(name))
                .stdin(Stdio::piped())
                .stdout(Stdio::piped()),
        )
        .unwrap();
        let mut storer = Self(child);
        storer.answer();
        storer
    }

    fn answer(&mut self) {
        use std::io::Read;
        let mut byte = [0];
        self.0.stdout.as_mut().unwrap().read_exact(&mut byte).unwrap();
    }

    fn store(&mut self) {
        self.0.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        self.answer();
    }

    fn end(mut self) {
        drop(self.0.stdin.take());
        assert!(self.0.wait().unwrap().success());
    }
}

fn a_file_that_is_mapped_for_writing_does_not_count_as_watched(home: &Home) {
    home.make("file", "text");
    let mark = home.watch(2, "file");
    assert_eq!(mark.writers(), Writers::None);
    let mut storer = MmapWriter::of(home, "file");
    assert!(home.invalidations().contains(&OwnedChange::Contents(2)));
    assert_eq!(mark.writers(), Writers::Some);
    // Data sent now is invalidated before the next message.
    let mut payload = Vec::new();
    home.session.trailer(home.session.begin(), Some(2), &mut payload);
    assert_eq!(list(&payload), []);
    storer.store();
    // The exception is a message with more data of the same file.
    let mut news = PiggybackFrames::default();
    home.piggyback.piggyback(Some(2), &mut news);
    assert_eq!(list(&news.changes), []);
    assert_eq!(home.invalidations(), [OwnedChange::Contents(2)]);
    assert_eq!(home.invalidations(), []);
    storer.end();
    home.await_invalidation(OwnedChange::Contents(2));
    assert_eq!(mark.writers(), Writers::Unknown);
    home.watch(2, "file");
    assert_eq!(mark.writers(), Writers::None);
    // A read-only open causes no invalidation.
    home.run_external("exec 3< file; cat <&3 > /dev/null");
    assert_eq!((home.invalidations(), mark.writers()), (vec![], Writers::None));
}

#[test]
fn several_hot_files_can_be_read_together() {
    let home = Home::new();
    let send = |inode| {
        let mut news = PiggybackFrames::default();
        home.piggyback.piggyback(Some(inode), &mut news);
        let before = list(&news.changes);
        let mut payload = Vec::new();
        home.session
            .trailer(home.session.begin(), Some(inode), &mut payload);
        (before, list(&payload))
    };
    for inode in [2, 3, 2, 3] {
        assert_eq!(send(inode), (vec![], vec![]));
    }
    // Any other message invalidates the hot files immediately; data of another file does so after a delay.
    let mut invalidated = home.invalidations();
    invalidated.sort_by_key(|invalidated| format!("{invalidated:?}"));
    assert_eq!(invalidated, [OwnedChange::Contents(2), OwnedChange::Contents(3)]);
    send(2);
    std::thread::sleep(HOT_GRACE_PERIOD);
    assert_eq!(send(3), (vec![OwnedChange::Contents(2)], vec![]));
    assert_eq!(home.invalidations(), [OwnedChange::Contents(3)]);
}

fn existing_mapping_is_detected(home: &Home) {
    home.make("file", "text");
    let storer = MmapWriter::of(home, "file");
    let mark = home.watch(2, "file");
    assert_eq!(mark.writers(), Writers::Some);
    storer.end();
    home.await_invalidation(OwnedChange::Contents(2));
    assert_eq!(mark.writers(), Writers::Unknown);
}

#[test]
fn own_writers_are_distinguished_from_others() {
    let home = Home::new();
    let open = fs::File::create(home.path("file")).unwrap();
    home.make("file2", "");
    let on = FileSystem::of(&open).unwrap();
    let mark = home.session.watch(2, libc::S_IFREG, on, open.as_fd()).unwrap();
    home.session.note_creation(&mark);
    assert_eq!(home.session.writers_beside(&mark, open.as_fd()), Writers::None);
    let storer = test_support::start(
        Command::new("sh")
            .args(["-c", "exec 3>> file; echo; read line"])
            .current_dir(&home.directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped()),
    )
    .unwrap();
    let mut storer = MmapWriter(storer);
    storer.answer();
    home.invalidations();
    assert_ne!(mark.writers(), Writers::None);
    assert_ne!(home.session.writers_beside(&mark, open.as_fd()), Writers::None);
    drop(storer.0.stdin.take());
    storer.0.wait().unwrap();
    drop(open);
    let path = fs::File::open(home.path("file")).unwrap();
    home.session.probe_before_writing(&mark, path.as_fd());
    assert_eq!(mark.writers(), Writers::None);
}

#[test]
fn revoked_directory_permissions_are_reported() {
    let home = Home::new();
    fs::create_dir(home.path("d")).unwrap();
    home.watch(3, "d");
    home.session.set_mixed_credentials();
    home.invalidations();
    let mark = home.watch(3, "d");
    assert_eq!(mark.search(), Search::All);
    home.run_external("chmod 751 d");
    assert_eq!(home.invalidations(), [OwnedChange::Attributes(3)]);
    assert_eq!(mark.search(), Search::All);
    // The session's own change is also reported, since the node cannot infer the effect on cached entries.
    let changing = home.session.changing();
    fs::set_permissions(home.path("d"), fs::Permissions::from_mode(0o000)).unwrap();
    drop(changing);
    assert_eq!(home.invalidations(), [OwnedChange::Attributes(3)]);
    assert_eq!(mark.search(), Search::Some);
    home.run_external("chmod 755 d");
    assert_eq!(home.invalidations(), [OwnedChange::Attributes(3)]);
    assert_eq!(mark.search(), Search::All);
}

fn unwatched_files_are_not_reported(home: &Home) {
    home.make("file", "");
    home.make("left", "");
    let mark = home.watch(2, "file");
    let left = home.watch(3, "left");
    let file = home.known.0.lock().remove(&2).unwrap();
    home.session.unwatch(2, &mark, Some(file.as_fd()));
    home.session.unwatch(3, &left, None);
    home.run_external("echo > file; echo > left");
    assert_eq!(home.invalidations(), []);
    assert!(!mark.is_alive() && !left.is_alive());
    assert_eq!(home.session.coherence.marks.load(Ordering::SeqCst), 0);
    let again = home.watch(3, "left");
    assert!(again.is_alive());
    home.run_external("echo > left");
    assert!(home.invalidations().contains(&OwnedChange::Contents(3)));
}

fn removed_file_releases_its_mark(home: &Home) {
    home.make("file", "");
    let mark = home.watch(2, "file");
    home.run_external("rm file");
    assert!(home.invalidations().contains(&OwnedChange::Attributes(2)));
    assert!(mark.is_alive());
    home.known.0.lock().clear();
    // Children forked by other tests briefly hold copies of our descriptors.
    let until = Instant::now() + Duration::from_secs(20);
    while mark.is_alive() && Instant::now() < until {
        home.invalidations();
    }
    assert!(!mark.is_alive());
    assert_eq!(home.session.coherence.marks.load(Ordering::SeqCst), 0);
}

#[test]
fn files_without_descriptors_are_tested_by_name() {
    let home = Home::new();
    for (inode, name) in (2..).zip(["read", "mapped", "misnamed"]) {
        home.make(name, &"x".repeat(4096));
        home.watch_closed(inode, name);
    }
    home.run_external("cat read mapped misnamed > /dev/null");
    assert_eq!(home.invalidations(), []);

    // That another file has no writer says nothing about this one.
    home.known.1.lock().insert(4, home.path("read"));
    for (inode, name) in [(3, "mapped"), (4, "misnamed")] {
        let writer = MmapWriter::of(&home, name);
        assert!(
            home.invalidations().contains(&OwnedChange::Contents(inode)),
            "{name}"
        );
        writer.end();
    }
}

#[test]
fn events_that_leave_the_queue_early_are_reported() {
    let home = Home::new();
    home.make("file", "");
    home.watch(2, "file");
    home.run_external("echo > file");
    home.session.coherence.lock().sources.make_room();
    assert!(home.invalidations().contains(&OwnedChange::Contents(2)));
}

#[test]
fn overflow_invalidates_everything() {
    let home = Home::new();
    let mark = home.watch(3, ".");
    let max: usize = fs::read_to_string("/proc/sys/fs/fanotify/max_queued_events")
        .unwrap()
        .trim()
        .parse()
        .unwrap();
    if max > 100_000 {
        afield_runner::skip("the fanotify queue is too long to overflow");
    }
    home.run_external(&format!("seq {} | xargs mkfifo", max + 10));
    assert_eq!(home.invalidations().last(), Some(&OwnedChange::Everything));
    assert!(!mark.is_alive());
    home.watch(3, ".");
    home.run_external("rm 7");
    assert!(
        home.invalidations()
            .contains(&OwnedChange::Name(3, "7".to_owned()))
    );
}

#[test]
fn files_without_events_are_not_watched() {
    for path in ["/proc/self/status", "/sys/kernel", "/dev/pts"] {
        let Ok(file) = fs::File::open(path) else { continue };
        assert_eq!(FileSystem::of(&file), Ok(FileSystem::Other), "{path}");
    }
}

#[test]
fn background_thread_notifies_idle_session() {
    let coherence = Coherence::start().unwrap();
    let home = Home::of(&coherence, None);
    home.make("file", "");
    home.watch(2, "file");
    let (sender, receiver) = afield_sync::mpsc::channel();
    let piggyback = Arc::clone(&home.piggyback);
    home.session.set_notifier(move || {
        let mut news = PiggybackFrames::default();
        piggyback.piggyback(None, &mut news);
        let _ = sender.send(news.changes);
    });
    home.run_external("echo > file");
    let payload = receiver.recv_timeout(Duration::from_secs(20)).unwrap();
    assert!(list(&payload).contains(&OwnedChange::Contents(2)));
}

/// A change made through a bind mount also invalidates the node's cache. This works because fanotify reports
/// the same file system ID and file handle through every mount.
#[test]
fn changes_through_another_mount_are_reported() {
    afield_runner::require_namespaces();

    let home = Home::new();
    home.make("file", "");
    fs::create_dir(home.path("mounted")).unwrap();
    home.watch(2, "file");
    home.watch(3, ".");
    home.invalidations();
    let script = "mount --bind . mounted && echo x > mounted/file && echo > mounted/new";
    let status = test_support::run(
        Command::new("unshare")
            .args(["-rm", "sh", "-ec", script])
            .current_dir(&home.directory)
            .stderr(Stdio::null()),
    );
    assert!(status.unwrap().success());
    let invalidated = home.invalidations();
    assert!(invalidated.contains(&OwnedChange::Contents(2)), "{invalidated:?}");
    assert!(
        invalidated.contains(&OwnedChange::Name(3, "new".to_owned())),
        "{invalidated:?}"
    );
    assert!(fs::metadata(home.path("new")).unwrap().ino() > 0);
}

/// Mounting a file system invalidates only the mount point's directory entry. The test runs in its own user
/// and mount namespaces, so that it may mount.
#[test]
fn other_mounts_change_names() {
    if !test_support::may_mount() {
        return;
    }
    let home = Home::new();
    home.make("file", "");
    for name in ["one", "two"] {
        fs::create_dir(home.path(name)).unwrap();
    }
    let mark = home.watch(2, "file");
    home.watch(3, ".");
    home.invalidations();
    let name = |name: &str| OwnedChange::Name(3, name.to_owned());
    home.run_external("mount -t tmpfs x one");
    assert_eq!(home.invalidations(), [name("one")]);
    home.run_external("mount --bind file two 2> /dev/null || mount --bind one two");
    assert_eq!(home.invalidations(), [name("two")]);
    home.run_external("umount one two");
    assert_eq!(home.invalidations(), [name("one"), name("two")]);
    assert!(mark.is_alive());
    // A mount that replaces another and reuses its ID.
    home.run_external("mount -t tmpfs x one");
    home.invalidations();
    home.run_external("umount one; mount -t tmpfs x one");
    assert!(matches!(
        &home.invalidations()[..],
        [OwnedChange::Everything] | [OwnedChange::Name(3, _)]
    ));
    // Unmounting a file system with watched files invalidates everything.
    home.run_external("touch one/inside");
    home.watch(2, "file");
    home.watch(4, "one/inside");
    home.invalidations();
    home.known.0.lock().clear();
    home.run_external("umount one");
    assert_eq!(home.invalidations(), [OwnedChange::Everything]);
    home.watch(3, ".");
    home.run_external("mount -t tmpfs x one");
    assert_eq!(home.invalidations(), [name("one")]);
    // The current options name an ordinary user's id, which has no meaning in this namespace.
    home.run_external("mount --options-mode ignore -o remount,ro one");
    assert_eq!(home.invalidations(), [OwnedChange::Everything]);
    home.run_external("umount one");
}
