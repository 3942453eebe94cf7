//! Tests of requests that arrive after another process's change which their node has not seen.

use std::fs;
use std::process::Command;

use afield_abi::fuse::{Opcode, OpenRequest, ROOT_INODE, ReplyHeader, WriteRequest};
use afield_link::deferred::Delegation;
use afield_linux::Errno;
use zerocopy::IntoBytes;

use super::coherence::caching_client;
use super::{Client, encode, record, z};
use crate::test_support;

/// Returns a client that knows the file `main`, and its inode. Its next requests were made long ago.
fn late_client() -> (Client, u64) {
    let client = caching_client();
    test_support::write(&client.path("main"), "old");
    let inode = client.inode("main");
    give_back(&client, Delegation::Clock(0));
    (client, inode)
}

/// The changes of this process would count as the agent's.
fn as_user(client: &Client, script: &str) {
    let mut shell = Command::new("sh");
    let status = test_support::run(shell.args(["-c", script]).current_dir(client.path("")));
    assert!(status.unwrap().success());
}

fn give_back(client: &Client, delegation: Delegation) {
    let (_, reply) = client.send(Opcode::NotifyReply, 0, &[delegation.to_wire().as_bytes()]);
    reply.unwrap();
}

/// Serves a request as the agent does. Returns its result, and whether its job must end.
fn serve(client: &Client, opcode: Opcode, inode: u64, parts: &[&[u8]]) -> (Errno, bool) {
    let (request, mut reply) = (
        encode(opcode as u32, inode, (client.uid, client.gid), parts),
        Vec::new(),
    );
    let is_refused = client.service.collides(&request);
    client.service.handle(&request, &mut reply);

    let errno = Errno::from_raw(-record::<ReplyHeader>(&reply).error);
    assert_eq!(is_refused, errno != Errno::SUCCESS);
    (errno, client.service.deferral.failure(&request, &reply).is_some())
}

fn open(client: &Client, inode: u64, flags: i32) -> (Errno, bool) {
    let (flags, open_flags) = (flags as u32, 0);
    serve(
        client,
        Opcode::Open,
        inode,
        &[OpenRequest { flags, open_flags }.as_bytes()],
    )
}

const REWRITE: i32 = libc::O_WRONLY | libc::O_TRUNC;
const ENDS_JOB: (Errno, bool) = (Errno::EBUSY, true);
const SUCCEEDS: (Errno, bool) = (Errno::SUCCESS, false);

#[test]
fn only_the_view_of_a_request_decides() {
    let (client, inode) = late_client();
    as_user(&client, "printf saved > main");
    assert_eq!(open(&client, inode, REWRITE), ENDS_JOB);
    assert_eq!(
        serve(&client, Opcode::Unlink, ROOT_INODE, &[&z("main")]),
        ENDS_JOB
    );
    assert_eq!(open(&client, inode, libc::O_RDWR), SUCCEEDS);

    give_back(&client, Delegation::View(u64::MAX));
    give_back(&client, Delegation::View(0));
    assert_eq!(open(&client, inode, REWRITE), ENDS_JOB);
    assert_eq!(fs::read(client.path("main")).unwrap(), b"saved");

    give_back(&client, Delegation::View(u64::MAX));
    assert_eq!(open(&client, inode, REWRITE), SUCCEEDS);
}

#[test]
fn gits_lock_makes_a_change_timely() {
    let (client, _) = late_client();
    fs::create_dir(client.path(".git")).unwrap();
    let directory = client.inode(".git");
    client.lookup(directory, "HEAD").unwrap();
    as_user(
        &client,
        "cd .git; echo new > HEAD; echo new > other; echo job > HEAD.lock",
    );

    let remove = |name| serve(&client, Opcode::Unlink, directory, &[&z(name)]);
    assert_eq!(
        ["other", "HEAD", "HEAD.lock"].map(remove),
        [ENDS_JOB, SUCCEEDS, SUCCEEDS]
    );
}

#[test]
fn git_may_replace_its_drafts_and_what_an_earlier_command_has_read() {
    let (client, _) = late_client();
    fs::create_dir(client.path(".git")).unwrap();
    let directory = client.inode(".git");
    client.lookup(directory, "HEAD").unwrap();
    as_user(
        &client,
        "cd .git; echo new | tee COMMIT_EDITMSG FETCH_HEAD MERGE_MSG > config",
    );

    let remove = |name| serve(&client, Opcode::Unlink, directory, &[&z(name)]);
    assert_eq!(
        ["MERGE_MSG", "COMMIT_EDITMSG", "FETCH_HEAD"].map(remove),
        [ENDS_JOB, SUCCEEDS, SUCCEEDS]
    );
    give_back(&client, Delegation::View(u64::MAX));
    give_back(&client, Delegation::View(0));
    assert_eq!(["config", "MERGE_MSG"].map(remove), [ENDS_JOB, SUCCEEDS]);
}

#[test]
fn a_write_may_only_extend_the_file() {
    let (client, inode) = late_client();
    let handle = client.open(inode, libc::O_WRONLY).unwrap().handle;
    as_user(&client, "printf saved > main");

    for (offset, flags, expected) in [(4, 0, ENDS_JOB), (5, 0, SUCCEEDS), (0, libc::O_APPEND, SUCCEEDS)] {
        let write = WriteRequest {
            handle,
            offset,
            size: 1,
            flags: flags as u32,
            ..WriteRequest::default()
        };
        assert_eq!(
            serve(&client, Opcode::Write, inode, &[write.as_bytes(), b"!"]),
            expected
        );
    }
    assert_eq!(fs::read(client.path("main")).unwrap(), b"saved!!");
}

#[test]
fn an_open_of_a_moved_file_is_repeated_by_name() {
    let (client, inode) = late_client();
    as_user(&client, "mv main kept");
    for flags in [libc::O_RDONLY, libc::O_WRONLY | libc::O_APPEND, REWRITE] {
        assert_eq!(open(&client, inode, flags), (Errno::ESTALE, false));
        // A second refusal would reach the program.
        assert_eq!(open(&client, inode, libc::O_RDONLY), SUCCEEDS);
    }

    as_user(&client, "printf saved > main");
    assert_eq!(open(&client, inode, REWRITE), ENDS_JOB);
    assert_eq!(fs::read(client.path("kept")).unwrap(), b"old");
}
