//! Tests of cacheability and invalidation.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;
use std::time::{Duration, Instant};

use afield_abi::fuse::{
    AttributesReply, DirectoryEntry, DirectoryEntryPlus, EntryReply, GetAttributesRequest, Opcode, OpenReply,
    READ_LOCK_OWNER, ROOT_INODE, ReadRequest, ReleaseRequest, SetAttributesRequest, entry_bytes,
    open_reply_flag, release_flag, set_flag,
};
use afield_link::invalidation::{Change, FOREVER_SECONDS, decode};
use afield_linux::Errno;
use zerocopy::IntoBytes;

use super::super::{FileService, Options, Tree};
use super::{Client, encode, record, z};
use crate::chain::Chain;
use crate::coherence::{Coherence, InodeAccess};
use crate::files::prefetch::{PrefetchBudget, Prefetcher};
use crate::test_support;

const KEEP: u32 = open_reply_flag::KEEP_CACHE;

/// Creates a client with caching enabled.
pub fn caching_client() -> Client {
    let mut client = Client::new();
    let coherence = Coherence::start().expect("fanotify");
    client.service = super::service(&client.home.0, 10_000, Some(&coherence));
    client
}

/// Creates a test client for home's file server, with caching and prefetch enabled as for a remote node.
pub fn prefetching_client() -> Client {
    prefetching_client_with(Chain::default())
}

pub fn prefetching_client_with(chain: Chain) -> Client {
    let mut client = Client::new();
    let coherence = Coherence::start().expect("fanotify");
    let tree = Tree::new(&client.home.0, 10_000, chain).unwrap();
    let options = Options {
        speculates: true,
        ..Options::default()
    };
    client.service = FileService::with_tree(tree, Some(&coherence), options);
    client
}

/// Creates two test clients whose file servers share one fanotify monitor. They represent two nodes of the
/// same home. Both use the first client's directory, which contains a subdirectory named `inner`.
fn pair() -> (Client, Client) {
    let (mut one, mut other) = (Client::new(), Client::new());
    fs::create_dir(one.path("inner")).unwrap();
    let root = one.path("");
    let coherence = Coherence::start().expect("fanotify");
    for client in [&mut one, &mut other] {
        client.service = super::service(&root, 10_000, Some(&coherence));
    }
    (one, other)
}

/// Takes the pending cache invalidations that home would send with its next message, and returns them as
/// text.
pub fn invalidations(client: &Client) -> Vec<String> {
    let mut news = afield_link::piggyback::PiggybackFrames::default();
    client
        .service
        .cache
        .coherence()
        .unwrap()
        .piggyback()
        .piggyback(None, &mut news);
    text(&news.changes)
}

fn text(payload: &[u8]) -> Vec<String> {
    let one = |change: Change<'_>| match change {
        Change::Everything => "everything".to_owned(),
        Change::Name { directory, name } => format!("{directory}/{}", String::from_utf8_lossy(name)),
        Change::Attributes { inode } => format!("{inode} attributes"),
        Change::Contents { inode } => format!("{inode} contents"),
    };
    decode(payload).unwrap().changes.into_iter().map(one).collect()
}

fn run_external(client: &Client, script: &str) {
    let status = test_support::run(
        Command::new("sh")
            .args(["-ec", script])
            .current_dir(&client.home.0),
    )
    .unwrap();
    assert!(status.success(), "{script}");
}

fn attributes(client: &Client, inode: u64) -> AttributesReply {
    client
        .ask(
            Opcode::GetAttributes,
            inode,
            &[GetAttributesRequest::default().as_bytes()],
        )
        .unwrap()
}

/// Reads a file as the agent does for a node, which includes the probe for writers.
fn read_for_node(client: &Client, inode: u64, handle: u64, read_flags: u32) {
    let record = ReadRequest {
        handle,
        size: 4,
        read_flags,
        ..Default::default()
    };
    let ids = (client.uid, client.gid);
    let request = encode(Opcode::Read as u32, inode, ids, &[record.as_bytes()]);

    let validity = client.service.cache.begin();
    client.service.handle(&request, &mut Vec::new());
    let validity = client.service.open_files.update_validity(&request, validity);
    client.service.cache.trailer(validity, &mut Vec::new());
}

#[test]
fn a_lookup_reveals_another_clients_rename() {
    let mut client = Client::new();
    let coherence = Coherence::without_thread().unwrap();
    client.service = super::service(&client.home.0, 10_000, Some(&coherence));
    client
        .service
        .assume_shared(crate::coherence::mounts::Consistency::Strict);
    run_external(&client, "echo > task; ln task link");
    let lost_names = |name| client.lookup(ROOT_INODE, name).unwrap().generation;
    assert_eq!(["task", "link", "task", "link"].map(lost_names), [0; 4]);

    coherence
        .unobserved(|| run_external(&client, "mv task claimed"))
        .unwrap();
    assert_eq!(["claimed", "link"].map(lost_names), [1; 2]);
    assert!(invalidations(&client).contains(&"1/task".to_owned()));
}

#[test]
fn watched_inodes_are_valid_until_invalidated() {
    let client = caching_client();
    test_support::write(&client.path("file"), "text");
    fs::create_dir(client.path("d")).unwrap();
    symlink("x", client.path("link")).unwrap();
    for name in ["file", "d", "link"] {
        for _ in 0..2 {
            let entry = client.lookup(ROOT_INODE, name).unwrap();
            assert_eq!(
                (entry.entry_valid, entry.attributes_valid),
                (FOREVER_SECONDS, FOREVER_SECONDS),
                "{name}"
            );
        }
        assert_eq!(attributes(&client, client.inode(name)).valid, FOREVER_SECONDS);
    }
    let nothing = client.lookup(ROOT_INODE, "nothing").unwrap();
    assert_eq!((nothing.inode, nothing.entry_valid), (0, FOREVER_SECONDS));
    assert_eq!(invalidations(&client), [""; 0]);
    run_external(&client, "echo > nothing");
    assert_eq!(invalidations(&client), ["1/nothing"]);
    assert_eq!(
        client
            .open(client.inode("file"), libc::O_RDONLY)
            .unwrap()
            .open_flags
            & KEEP,
        KEEP
    );
    assert_eq!(client.open_directory(client.inode("d")).unwrap().open_flags, KEEP);
    // Opening causes no invalidation.
    assert_eq!(invalidations(&client), [""; 0]);
    // FIFOs are never cached.
    run_external(&client, "mkfifo pipe");
    let entry = client.lookup(ROOT_INODE, "pipe").unwrap();
    assert_eq!((entry.entry_valid, entry.attributes_valid), (0, 0));
}

/// Asks the file service to close the descriptor behind an idle handle. The file is reopened when the handle
/// is next used.
fn suspend(client: &Client, inode: u64, handle: u64) -> Result<(), Errno> {
    let record = ReleaseRequest {
        handle,
        release_flags: release_flag::SUSPEND,
        ..ReleaseRequest::default()
    };
    client
        .call(Opcode::Release, inode, &[record.as_bytes()])
        .map(|_| ())
}

/// Returns true if this process has `path` open, ignoring `O_PATH` descriptors.
fn is_open(path: &std::path::Path) -> bool {
    fs::read_dir("/proc/self/fd").unwrap().flatten().any(|entry| {
        let information = std::path::Path::new("/proc/self/fdinfo").join(entry.file_name());
        let opened = fs::read_to_string(information).unwrap_or_default();
        let flags = opened.lines().find_map(|line| line.strip_prefix("flags:"));
        let flags = flags.and_then(|flags| i32::from_str_radix(flags.trim(), 8).ok());
        fs::read_link(entry.path()).is_ok_and(|link| link == path)
            && flags.is_some_and(|flags| flags & libc::O_PATH == 0)
    })
}

#[test]
fn a_rest_closes_all_files_and_withdraws_those_that_are_gone_afterwards() {
    let client = caching_client();
    run_external(&client, "mkdir d; echo kept > d/kept; echo moved > moved");
    let kept = client.lookup(client.inode("d"), "kept").unwrap().inode;
    let moved = client.inode("moved");
    let handle = client.open(kept, libc::O_RDONLY).unwrap().handle;
    client.open(moved, libc::O_RDONLY).unwrap();

    let writer = client.open(kept, libc::O_RDWR).unwrap();
    assert!(client.service.rest().is_none());
    client.release(kept, writer.handle);
    let released = client.service.rest().unwrap();
    assert_eq!(client.service.tree.inodes.open_count(), 1, "only the root");
    assert!(!is_open(&client.path("d/kept")));

    run_external(&client, "mv moved elsewhere");
    assert!(invalidations(&client).contains(&format!("{ROOT_INODE}/moved")));
    client.service.wake(released);
    assert_eq!(invalidations(&client), [format!("{moved} contents")]);

    // The node may have opened the file without asking.
    run_external(&client, "rm d/kept");
    assert_eq!(client.read(kept, handle, 0, 10).unwrap(), b"kept\n");
}

#[test]
fn idle_handles_are_closed_but_remain_usable() {
    let client = caching_client();
    test_support::write(&client.path("file"), "text");
    fs::create_dir(client.path("d")).unwrap();
    let inode = client.inode("file");
    let open = client.open(inode, libc::O_RDONLY).unwrap();
    assert!(is_open(&client.path("file")));
    let may_rest = ["/", "/tmp", "/var"].iter().any(|point| {
        let mount = |path: &std::path::Path| {
            let path = fs::File::open(path).unwrap();
            crate::files::inodes::stat_descriptor(path).unwrap().stx_mnt_id
        };
        mount(point.as_ref()) == mount(&client.home.0)
    });
    if !may_rest {
        assert_eq!(suspend(&client, inode, open.handle), Err(Errno::EBUSY));
        afield_runner::skip("the temporary directory is not on the mount of /, /tmp or /var");
    }
    assert_eq!(suspend(&client, inode, open.handle), Ok(()));
    assert!(!is_open(&client.path("file")));
    assert_eq!(suspend(&client, inode, open.handle), Ok(()));
    // The handle still works after the file's name is replaced.
    test_support::write(&client.path("other"), "other");
    fs::rename(client.path("other"), client.path("file")).unwrap();
    assert_eq!(client.read(inode, open.handle, 0, 10).unwrap(), b"text");
    assert_eq!(suspend(&client, inode, open.handle), Ok(()));
    client.release(inode, open.handle);
    assert_eq!(client.read(inode, open.handle, 0, 10), Err(Errno::EBADF));
    assert_eq!(suspend(&client, inode, open.handle), Err(Errno::EBADF));
    let directory = client.inode("d");
    let listing = client.open_directory(directory).unwrap();
    assert_eq!(suspend(&client, directory, listing.handle), Ok(()));
    assert!(!is_open(&client.path("d")));
    let request = ReadRequest {
        handle: listing.handle,
        size: 4096,
        ..Default::default()
    };
    assert!(client.with(Opcode::ReadDirectory, directory, &request).is_ok());
    // A handle that is in use or locked cannot be suspended.
    let inode = client.inode("file");
    let open = client.open(inode, libc::O_RDONLY).unwrap();
    let user = client.service.open_files.open_file(open.handle, inode).unwrap();
    assert_eq!(suspend(&client, inode, open.handle), Err(Errno::EBUSY));
    drop(user);
    assert_eq!(suspend(&client, inode, open.handle), Ok(()));
    let user = client.service.open_files.open_file(open.handle, inode).unwrap();
    user.locks.store(true, std::sync::atomic::Ordering::Relaxed);
    drop(user);
    assert_eq!(suspend(&client, inode, open.handle), Err(Errno::EBUSY));
    // A writable handle cannot be suspended.
    let inode = client.inode("file");
    let open = client.open(inode, libc::O_RDWR).unwrap();
    assert_eq!(suspend(&client, inode, open.handle), Err(Errno::EBUSY));
    assert_eq!(client.read(inode, open.handle, 0, 10).unwrap(), b"other");
}

#[test]
fn without_a_registry_nothing_is_valid() {
    let client = Client::new();
    test_support::write(&client.path("file"), "text");
    let entry = client.lookup(ROOT_INODE, "file").unwrap();
    assert_eq!((entry.entry_valid, entry.attributes_valid), (0, 0));
    assert_eq!(client.lookup(ROOT_INODE, "nothing"), Err(Errno::ENOENT));
    assert_eq!(
        client.open(entry.inode, libc::O_RDONLY).unwrap().open_flags & KEEP,
        0
    );
    assert!(client.service.cache.begin().is_none());
}

#[test]
fn files_without_events_are_not_valid() {
    let mut client = caching_client();
    let coherence = Coherence::start().unwrap();
    client.service = super::service(std::path::Path::new("/proc"), 1000, Some(&coherence));
    let entry = client.lookup(ROOT_INODE, "version").unwrap();
    assert_eq!((entry.entry_valid, entry.attributes_valid), (0, 0));
    assert_eq!(client.lookup(ROOT_INODE, "nothing"), Err(Errno::ENOENT));
    assert_eq!(
        client.open(entry.inode, libc::O_RDONLY).unwrap().open_flags & KEEP,
        0
    );
}

#[test]
fn listed_entries_are_watched() {
    let client = caching_client();
    test_support::write(&client.path("one"), "1");
    test_support::write(&client.path("two"), "22");
    let opened = client.open_directory(ROOT_INODE).unwrap();
    let request = ReadRequest {
        handle: opened.handle,
        size: 65536,
        ..Default::default()
    };
    let body = client
        .with(Opcode::ReadDirectoryPlus, ROOT_INODE, &request)
        .unwrap();
    let head = size_of::<DirectoryEntryPlus>();
    let mut rest = &body[..];
    let mut found = Vec::new();
    while !rest.is_empty() {
        let entry: EntryReply = record(rest);
        let listed: DirectoryEntry = record(&rest[size_of::<EntryReply>()..]);
        let name = &rest[head..][..listed.name_length as usize];
        if entry.inode != 0 {
            assert_eq!(
                (entry.entry_valid, entry.attributes_valid),
                (FOREVER_SECONDS, FOREVER_SECONDS)
            );
            found.push((String::from_utf8(name.to_vec()).unwrap(), entry.inode));
        }
        rest = &rest[entry_bytes(head, name.len())..];
    }
    found.sort();
    assert_eq!(found.len(), 2);
    run_external(&client, "echo 333 > two; rm one");
    let invalidated = invalidations(&client);
    assert!(
        invalidated.contains(&format!("{} contents", found[1].1)),
        "{invalidated:?}"
    );
    assert!(invalidated.contains(&"1/one".to_owned()), "{invalidated:?}");
}

#[test]
fn changes_invalidate_only_other_clients() {
    // If another test's child closed the file last, that would count as an external write.
    let _turn = test_support::spawn_lock();
    let (one, other) = pair();
    let [root, other_root] = [&one, &other].map(|client| client.lookup(ROOT_INODE, "inner").unwrap().inode);
    let (entry, open) = one.create(root, "file", 0o644, 0).unwrap();
    assert_eq!(
        (entry.entry_valid, entry.attributes_valid, open.open_flags & KEEP),
        (FOREVER_SECONDS, FOREVER_SECONDS, KEEP)
    );
    assert_eq!(invalidations(&one), [""; 0]);
    assert_eq!(invalidations(&other), [format!("{other_root}/file")]);
    let seen = other.lookup(other_root, "file").unwrap();
    // To the other session, this write is an external change.
    one.write(entry.inode, open.handle, 0, b"text", libc::O_RDWR)
        .unwrap();
    assert_eq!(invalidations(&other), [format!("{} contents", seen.inode)]);
    assert_eq!(invalidations(&one), [""; 0]);
    let mode = SetAttributesRequest {
        valid: set_flag::MODE,
        mode: 0o600,
        ..Default::default()
    };
    one.with(Opcode::SetAttributes, entry.inode, &mode).unwrap();
    assert_eq!(invalidations(&other), [format!("{} attributes", seen.inode)]);
    one.call(Opcode::Unlink, root, &[&z("file")]).unwrap();
    let other_invalidations = invalidations(&other);
    assert!(
        other_invalidations.contains(&format!("{other_root}/file")),
        "{other_invalidations:?}"
    );
    assert!(
        other_invalidations.contains(&format!("{} attributes", seen.inode)),
        "{other_invalidations:?}"
    );
    assert_eq!(invalidations(&one), [""; 0]);
    one.release(entry.inode, open.handle);
    assert_eq!(invalidations(&one), [""; 0]);
}

#[test]
fn stale_reply_is_followed_by_its_invalidation() {
    let client = caching_client();
    test_support::write(&client.path("file"), "text");
    let inode = client.inode("file");
    let request = encode(
        Opcode::GetAttributes as u32,
        inode,
        (client.uid, client.gid),
        &[GetAttributesRequest::default().as_bytes()],
    );
    let validity = client.service.cache.begin();
    client.service.handle(&request, &mut Vec::new());
    let validity = client.service.open_files.update_validity(&request, validity);
    run_external(&client, "chmod 600 file");
    assert_eq!(invalidations(&client), [format!("{inode} attributes")]);
    let mut payload = Vec::new();
    client.service.cache.trailer(validity, &mut payload);
    assert_eq!(text(&payload), [format!("{inode} attributes")]);
    let mut payload = Vec::new();
    client
        .service
        .cache
        .trailer(client.service.cache.begin(), &mut payload);
    assert!(payload.is_empty());
}

#[test]
fn externally_writable_mappings_are_cached_briefly() {
    afield_runner::require(&["python3"]);

    let client = caching_client();
    test_support::write(&client.path("file"), "text");
    let inode = client.inode("file");
    let open: OpenReply = client.open(inode, libc::O_RDONLY).unwrap();
    assert_eq!(open.open_flags & KEEP, KEEP);
    let script = "import mmap,os\nf=os.open('file',os.O_RDWR)\nm=mmap.mmap(f,4)\nos.close(f)\nprint(flush=True)\n\
                  import sys\nsys.stdin.read()\n";
    let mut storer = test_support::start(
        Command::new("python3")
            .args(["-c", script])
            .current_dir(&client.home.0)
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped()),
    )
    .unwrap();
    let mut byte = [0];
    std::io::Read::read_exact(storer.stdout.as_mut().unwrap(), &mut byte).unwrap();
    assert_eq!(invalidations(&client), [format!("{inode} contents")]);
    assert_eq!(attributes(&client, inode).valid, 0);
    let again = client.open(inode, libc::O_RDONLY).unwrap();
    assert_eq!(again.open_flags & KEEP, 0);
    let read = |handle, read_flags| read_for_node(&client, inode, handle, read_flags);
    // A direct read bypasses the node's cache, but a mapping of the same handle does cache pages.
    read(again.handle, READ_LOCK_OWNER);
    assert_eq!(invalidations(&client), [""; 0]);
    read(again.handle, 0);
    assert_eq!(invalidations(&client), [format!("{inode} contents")]);
    read(open.handle, 0);
    assert_eq!(invalidations(&client), [format!("{inode} contents")]);
    assert_eq!(invalidations(&client), [""; 0]);
    drop(storer.stdin.take());
    storer.wait().unwrap();
    // A reader of an exiting process's `/proc` files briefly keeps its mappings alive.
    let deadline = Instant::now() + Duration::from_secs(10);
    while invalidations(&client) != [format!("{inode} contents")] {
        assert!(Instant::now() < deadline);
        std::thread::yield_now();
    }
    assert_eq!(attributes(&client, inode).valid, FOREVER_SECONDS);
    read(open.handle, 0);
    assert_eq!(invalidations(&client), [""; 0]);
}

#[test]
fn forgotten_inodes_are_unwatched() {
    let client = caching_client();
    for name in ["a", "b"] {
        test_support::write(&client.path(name), "");
    }
    let (a, b) = (client.inode("a"), client.inode("b"));
    client.forget(a, 1);
    run_external(&client, "echo > a; echo > b");
    assert_eq!(invalidations(&client), [format!("{b} contents")]);
    // A new lookup restores the watch.
    let a = client.inode("a");
    run_external(&client, "echo > a");
    assert_eq!(invalidations(&client), [format!("{a} contents")]);
}

#[test]
fn names_in_restricted_directories_are_per_caller() {
    let client = caching_client();
    fs::create_dir(client.path("d")).unwrap();
    test_support::write(&client.path("d/file"), "");
    fs::set_permissions(client.path("d"), fs::Permissions::from_mode(0o700)).unwrap();
    let d = client.inode("d");
    // Entries are cacheable while all guests run as the service's user.
    assert_eq!(client.lookup(d, "file").unwrap().entry_valid, FOREVER_SECONDS);
    if !rustix::process::geteuid().is_root() {
        afield_runner::skip("needs root");
    }
    client.service.cache.coherence().unwrap().set_mixed_credentials();
    assert_eq!(invalidations(&client), ["everything"]);
    let entry = client.lookup(d, "file").unwrap();
    assert_eq!((entry.entry_valid, entry.attributes_valid), (0, FOREVER_SECONDS));
    assert_eq!(client.lookup(d, "nothing"), Err(Errno::ENOENT));
    fs::set_permissions(client.path("d"), fs::Permissions::from_mode(0o711)).unwrap();
    invalidations(&client);
    assert_eq!(client.lookup(d, "file").unwrap().entry_valid, FOREVER_SECONDS);
}

#[test]
fn metadata_is_prefetched_throughout_a_large_directory() {
    const FILES: usize = 4200;

    let client = prefetching_client();
    let mut inode = ROOT_INODE;
    for name in (0..FILES).map(|number| number.to_string()) {
        test_support::write(&client.path(&name), "");
        inode = client.inode(&name);
    }
    let budget = PrefetchBudget {
        answers_max: FILES,
        disabled: Default::default(),
        bytes_max: 1 << 20,
    };
    let prefetcher = Prefetcher::new(&client.service.into(), budget);

    let mut prefetched = 0;
    for inode in ROOT_INODE + 1..=inode {
        let sent = prefetcher.prefetch_acls(inode, |batch| {
            afield_link::prefetch::decode(&batch.payload).map(|items| prefetched += items.len())
        });
        sent.unwrap();
    }
    assert!(prefetched >= FILES, "{prefetched}");
}

/// Otherwise, a program that is also started often at home would lose its cached pages at each start.
#[test]
fn a_file_that_is_being_read_serves_for_probes() {
    let client = caching_client();
    fs::write(client.path("file"), "text").unwrap();
    let inode = client.inode("file");
    let [first, last] = [(); 2].map(|()| client.open(inode, libc::O_RDONLY).unwrap().handle);
    client.release(inode, last);

    read_for_node(&client, inode, first, 0);
    assert!(client.service.tree.inodes.with_reader(inode, &mut |_| {}));
}

/// Such a probe would take a write lease, during which another process's nonblocking `open` fails.
#[test]
fn a_file_is_not_probed_through_a_writer() {
    use crate::coherence::Writers;

    let mut client = Client::new();
    let coherence = Coherence::without_thread().unwrap();
    client.service = super::service(&client.home.0, 10_000, Some(&coherence));
    test_support::write(&client.path("file"), "text");

    let inode = client.inode("file");
    let handle = client.open(inode, libc::O_RDWR).unwrap().handle;
    let mark = client.service.tree.inodes.get(inode).unwrap().mark().unwrap();
    invalidations(&client);
    assert_eq!(mark.writers(), Writers::None, "the agent's own open counts");

    run_external(&client, ": < file");
    invalidations(&client);
    read_for_node(&client, inode, handle, 0);
    assert_eq!(mark.writers(), Writers::Some);
}
