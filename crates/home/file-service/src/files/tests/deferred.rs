//! Tests of deferred opens that race with other processes.

use std::fs::{self, Permissions};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use afield_abi::fuse::{Opcode, OpenReply, OpenRequest, ROOT_INODE, ReplyHeader, RequestHeader};
use afield_link::deferred::DEFERRED;
use zerocopy::{FromBytes, IntoBytes};

use super::coherence::caching_client;
use super::{Client, encode, record};
use crate::test_support;

const REWRITE: i32 = libc::O_RDWR | libc::O_TRUNC;
const APPEND: i32 = libc::O_WRONLY | libc::O_APPEND;

const LOST: &str = "cannot open \"/output\": Stale file handle";

/// Returns the handle of a deferred open, or the message with which it ends the job.
fn open_deferred(client: &Client, inode: u64, flags: i32) -> Result<u64, String> {
    let open = OpenRequest {
        flags: flags as u32,
        open_flags: 0,
    };
    let ids = (client.uid, client.gid);
    let mut request = encode(Opcode::Open as u32, inode, ids, &[open.as_bytes()]);
    RequestHeader::mut_from_prefix(&mut request).unwrap().0.padding = DEFERRED;

    let mut reply = Vec::new();
    client.service.handle(&request, &mut reply);
    match client.service.deferral.failure(&request, &reply) {
        None => Ok(record::<OpenReply>(&reply[size_of::<ReplyHeader>()..]).handle),
        Some(message) => Err(message),
    }
}

/// Makes a file that the node knows, and of which home has no descriptor.
fn older_file(client: &Client, name: &str) -> u64 {
    let _no_spawning = test_support::spawn_lock();
    fs::write(client.path(name), "old").unwrap();
    let inode = client.inode(name);
    client.service.tree.inodes.evict_all();
    inode
}

#[test]
fn a_replaced_file_is_rewritten_without_a_name() {
    let client = caching_client();
    let inode = older_file(&client, "output");
    fs::write(client.path("new"), "saved").unwrap();
    fs::rename(client.path("new"), client.path("output")).unwrap();

    // The former contents are gone.
    let message = open_deferred(&client, inode, APPEND).unwrap_err();
    assert!(message.starts_with(LOST), "{message}");

    let handle = open_deferred(&client, inode, REWRITE).unwrap();
    assert_eq!(client.write(inode, handle, 0, b"result", REWRITE), Ok(6));
    client.release(inode, handle);
    client.service.tree.inodes.evict_all();

    let attributes = client.attributes(inode).unwrap();
    assert_eq!((attributes.links, attributes.size), (0, 6));
    let reader = client.open(inode, libc::O_RDONLY).unwrap().handle;
    assert_eq!(client.read(inode, reader, 0, 100).unwrap(), b"result");

    assert_ne!(client.lookup(ROOT_INODE, "output").unwrap().inode, inode);
    assert_eq!(fs::read(client.path("output")).unwrap(), b"saved");
    assert_eq!(fs::read_dir(client.path("")).unwrap().count(), 1);
}

#[test]
fn the_data_for_a_renamed_file_is_not_discarded() {
    let client = caching_client();
    let inode = older_file(&client, "output");
    fs::rename(client.path("output"), client.path("elsewhere")).unwrap();
    let message = open_deferred(&client, inode, REWRITE).unwrap_err();
    assert!(message.starts_with(LOST), "{message}");
}

#[test]
fn a_rotated_log_gets_its_line() {
    let client = caching_client();
    let inode = older_file(&client, "output");
    fs::rename(client.path("output"), client.path("output.1")).unwrap();
    fs::write(client.path("output"), "").unwrap();

    let handle = open_deferred(&client, inode, APPEND).unwrap();
    assert_eq!(client.write(inode, handle, 0, b" line", APPEND), Ok(5));
    assert_eq!(fs::read(client.path("output.1")).unwrap(), b"old line");
}

#[test]
fn a_script_is_opened_although_a_process_keeps_executing_it() {
    let client = Client::new();
    test_support::write(&client.path("script"), "#!/bin/sh\nprintf .\n");
    fs::set_permissions(client.path("script"), Permissions::from_mode(0o755)).unwrap();
    let inode = client.inode("script");

    let mut shell = Command::new("sh");
    shell.args(["-c", "while test -e script; do ./script 2>/dev/null; done"]);
    let mut runs = test_support::start(shell.current_dir(client.path("")).stdout(Stdio::piped())).unwrap();
    let mut output = runs.stdout.take().unwrap();
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| output.read_exact(&mut [0; 20]).unwrap());
        while !reader.is_finished() {
            let handle = open_deferred(&client, inode, APPEND);
            if handle.is_err() {
                runs.kill().unwrap();
            }
            client.release(inode, handle.unwrap());
            std::thread::yield_now();
        }
    });
    fs::remove_file(client.path("script")).unwrap();
    drop(output);
    runs.wait().unwrap();
}
