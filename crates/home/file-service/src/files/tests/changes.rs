//! Tests of the updated file attributes that home returns with its reply to a modifying request.

use std::io::Read;
use std::process::{Command, Stdio};

use afield_abi::fuse::{
    CreateRequest, EntryReply, FlushRequest, LinkRequest, MakeDirectoryRequest, Opcode, OpenReply,
    OpenRequest, ROOT_INODE, Rename2Request, RenameRequest,
};
use afield_link::post_op::{
    DEFERRABLE, EMPTY, ENTRIES_WATCHED, EXECUTES, HAS_ACLS, HAS_BIRTH_TIME, MOUNT, NO_CAPABILITIES,
    NO_XATTRS, OPENS, PostOpAttributes,
};
use afield_linux::Errno;
use zerocopy::IntoBytes;

use super::coherence::{caching_client, invalidations, prefetching_client};
use super::{Client, record, z};
use crate::test_support;

/// Executes a FUSE request that modifies files, and verifies the attributes attached to the reply. Home
/// attaches one record per affected inode, which must match the result of `GETATTR`. Returns each record's
/// inode ID and flags.
fn post_op_of(client: &Client, opcode: Opcode, inode: u64, parts: &[&[u8]]) -> Vec<(u64, u32)> {
    let (_, result, after) = client.change(opcode, inode, parts);
    result.unwrap();
    check_post_op(client, &after)
}

fn check_post_op(client: &Client, after: &[PostOpAttributes]) -> Vec<(u64, u32)> {
    let one = |after: &PostOpAttributes| {
        assert_eq!(Ok(after.attributes), client.attributes(after.inode));
        // The file systems used for tests record birth times.
        assert!(after.flags & HAS_BIRTH_TIME != 0 && after.birth > 0);
        // These depend on this machine's file system and its free space.
        (
            after.inode,
            after.flags & !(HAS_BIRTH_TIME | DEFERRABLE | HAS_ACLS | NO_XATTRS | EXECUTES | MOUNT | OPENS),
        )
    };
    after.iter().map(one).collect()
}

fn open_to_write(client: &Client, inode: u64, flags: i32) -> (OpenReply, Vec<PostOpAttributes>) {
    let open = OpenRequest {
        flags: flags as u32,
        open_flags: 0,
    };
    let (_, result, after) = client.change(Opcode::Open, inode, &[open.as_bytes()]);
    (record(&result.unwrap()), after)
}

fn flush(handle: u64) -> FlushRequest {
    FlushRequest {
        handle,
        ..FlushRequest::default()
    }
}

#[test]
fn create_write_and_close() {
    let client = caching_client();
    let create = CreateRequest {
        flags: libc::O_RDWR as u32,
        mode: 0o644 | libc::S_IFREG,
        ..CreateRequest::default()
    };
    let (_, result, after) = client.change(Opcode::Create, ROOT_INODE, &[create.as_bytes(), &z("file")]);
    let body = result.unwrap();
    let (entry, open): (EntryReply, OpenReply) = (record(&body), record(&body[size_of::<EntryReply>()..]));
    assert_eq!(
        check_post_op(&client, &after),
        [(ROOT_INODE, ENTRIES_WATCHED), (entry.inode, NO_CAPABILITIES)]
    );
    client
        .write(entry.inode, open.handle, 0, b"text", libc::O_RDWR)
        .unwrap();
    let (_, result, after) = client.change(Opcode::Flush, entry.inode, &[flush(open.handle).as_bytes()]);
    result.unwrap();
    assert_eq!(check_post_op(&client, &after), [(entry.inode, 0)]);
    assert_eq!(after[0].attributes.size, 4);
    let sync = afield_abi::fuse::SyncRequest {
        handle: open.handle,
        ..Default::default()
    };
    assert_eq!(
        post_op_of(&client, Opcode::Sync, entry.inode, &[sync.as_bytes()]),
        [(entry.inode, 0)]
    );
    client.release(entry.inode, open.handle);

    let (open, after) = open_to_write(&client, entry.inode, libc::O_WRONLY | libc::O_TRUNC);
    assert_eq!(check_post_op(&client, &after), [(entry.inode, NO_CAPABILITIES)]);
    client.release(entry.inode, open.handle);
    // A read-only open produces no post-operation attributes.
    let (open, after) = open_to_write(&client, entry.inode, libc::O_RDONLY);
    assert_eq!(after, []);
    assert_eq!(
        post_op_of(
            &client,
            Opcode::Flush,
            entry.inode,
            &[flush(open.handle).as_bytes()]
        ),
        []
    );
    client.release(entry.inode, open.handle);
}

#[test]
fn new_directories_are_empty() {
    let client = prefetching_client();
    let directory = MakeDirectoryRequest {
        mode: 0o755,
        umask: 0,
    };
    let (_, result, after) = client.change(
        Opcode::MakeDirectory,
        ROOT_INODE,
        &[directory.as_bytes(), &z("new")],
    );
    let made: EntryReply = record(&result.unwrap());
    assert_eq!(
        check_post_op(&client, &after),
        [
            (ROOT_INODE, ENTRIES_WATCHED),
            (made.inode, ENTRIES_WATCHED | EMPTY)
        ]
    );
}

#[test]
fn create_rename_and_remove() {
    let client = caching_client();
    let directory = MakeDirectoryRequest {
        mode: 0o755,
        umask: 0,
    };
    for name in ["a", "b"] {
        let (_, result, after) = client.change(
            Opcode::MakeDirectory,
            ROOT_INODE,
            &[directory.as_bytes(), &z(name)],
        );
        let made: EntryReply = record(&result.unwrap());
        assert_eq!(
            check_post_op(&client, &after),
            [(ROOT_INODE, ENTRIES_WATCHED), (made.inode, ENTRIES_WATCHED)]
        );
    }
    let (a, b) = (client.inode("a"), client.inode("b"));
    test_support::write(&client.path("a/file"), "x");
    let file = client.lookup(a, "file").unwrap().inode;
    let to = |new_directory| RenameRequest { new_directory };
    let moved = post_op_of(
        &client,
        Opcode::Rename,
        a,
        &[to(b).as_bytes(), &z("file"), &z("other")],
    );
    assert_eq!(moved, [(a, ENTRIES_WATCHED), (b, ENTRIES_WATCHED), (file, 0)]);
    let moved = post_op_of(
        &client,
        Opcode::Rename,
        b,
        &[to(b).as_bytes(), &z("other"), &z("file")],
    );
    assert_eq!(moved, [(b, ENTRIES_WATCHED), (file, 0)]);
    let link = LinkRequest { old_inode: file };
    let linked = post_op_of(&client, Opcode::Link, b, &[link.as_bytes(), &z("same")]);
    assert_eq!(linked, [(b, ENTRIES_WATCHED), (file, 0)]);
    // Renaming one hard link onto another of the same file is a successful no-op, so the old name remains.
    let moved = post_op_of(
        &client,
        Opcode::Rename,
        b,
        &[to(b).as_bytes(), &z("same"), &z("file")],
    );
    assert_eq!(moved, [(b, 0), (file, 0)]);
    let exchange = Rename2Request {
        new_directory: b,
        flags: libc::RENAME_EXCHANGE,
        ..Rename2Request::default()
    };
    let exchanged = post_op_of(
        &client,
        Opcode::Rename2,
        b,
        &[exchange.as_bytes(), &z("same"), &z("file")],
    );
    assert_eq!(exchanged, [(b, 0), (file, 0)]);
    assert_eq!(
        post_op_of(&client, Opcode::Unlink, b, &[&z("same")]),
        [(b, ENTRIES_WATCHED)]
    );
    let (_, result, after) = client.change(Opcode::Unlink, b, &[&z("same")]);
    assert_eq!((result, after), (Err(Errno::ENOENT), Vec::new()));
}

#[test]
fn unreliable_post_op_attributes_are_omitted() {
    // Without a coherence registry.
    let client = Client::new();
    test_support::write(&client.path("file"), "x");
    assert_eq!(post_op_of(&client, Opcode::Unlink, ROOT_INODE, &[&z("file")]), []);
    // With another process that has the file open for writing.
    let client = caching_client();
    test_support::write(&client.path("file"), "x");
    let inode = client.inode("file");
    let mut other = test_support::start(
        Command::new("sh")
            .args(["-c", "exec 3>> file; echo; read line"])
            .current_dir(client.path(""))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped()),
    )
    .unwrap();
    other.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    // Make the service process the open event.
    invalidations(&client);
    let (open, after) = open_to_write(&client, inode, libc::O_RDWR);
    assert_eq!(after, []);
    assert_eq!(
        post_op_of(&client, Opcode::Flush, inode, &[flush(open.handle).as_bytes()]),
        []
    );
    drop(other.stdin.take());
    other.wait().unwrap();
}
