//! Tests of a job's new git objects, while git at home changes the same directory.

use std::fs;

use afield_abi::fuse::{
    EntryReply, LinkRequest, MakeDirectoryRequest, Opcode, RequestHeader, SetAttributesRequest, set_flag,
};
use afield_link::deferred::{DEFERRED, HOLDS};
use afield_linux::Errno;
use zerocopy::{FromBytes, IntoBytes};

use super::coherence::caching_client;
use super::{Client, encode, z};

const DIRECTORY: &str = ".git/objects/ab";
const DRAFT: &str = "tmp_obj_a1B2c3";
const OBJECT: &str = "0123456789abcdef0123456789abcdef012345";

/// Also returns the IDs of `objects` and of the directory that a job has made there.
fn repository() -> (Client, u64, u64) {
    let client = caching_client();
    fs::create_dir_all(client.path(".git/objects")).unwrap();
    let objects = client.lookup(client.inode(".git"), "objects").unwrap().inode;

    let record = MakeDirectoryRequest {
        mode: 0o777,
        umask: 0o022,
    };
    let made: EntryReply = client
        .ask(Opcode::MakeDirectory, objects, &[record.as_bytes(), &z("ab")])
        .unwrap();
    (client, objects, made.inode)
}

#[track_caller]
fn defer(client: &Client, opcode: Opcode, directory: u64, parts: &[&[u8]]) {
    let mut request = encode(opcode as u32, directory, (client.uid, client.gid), parts);
    RequestHeader::mut_from_prefix(&mut request).unwrap().0.padding = DEFERRED | HOLDS;
    let mut reply = Vec::new();
    client.service.handle(&request, &mut reply);
    assert_eq!(client.service.deferral.failure(&request, &reply), None);
}

/// Stores an object as git does, and returns the names that the directory then has.
fn store(client: &Client, directory: u64, before_link: impl FnOnce()) -> Vec<std::ffi::OsString> {
    let (draft, open) = client.create(directory, DRAFT, 0o444, 0o022).unwrap();
    assert_eq!(
        client.write(draft.inode, open.handle, 0, b"job", libc::O_RDWR),
        Ok(3)
    );
    client.release(draft.inode, open.handle);

    before_link();
    let link = LinkRequest {
        old_inode: draft.inode,
    };
    defer(client, Opcode::Link, directory, &[link.as_bytes(), &z(OBJECT)]);
    defer(client, Opcode::Unlink, directory, &[&z(DRAFT)]);
    let entries = fs::read_dir(client.path(DIRECTORY)).unwrap();
    entries.map(|entry| entry.unwrap().file_name()).collect()
}

#[test]
fn a_removed_directory_is_made_again_only_for_an_object() {
    for has_descriptor in [true, false] {
        let (client, _, directory) = repository();
        if !has_descriptor {
            client.service.tree.inodes.evict_all();
        }
        fs::remove_dir(client.path(DIRECTORY)).unwrap();
        assert!(client.create(directory, "other", 0o644, 0).is_err() && !client.path(DIRECTORY).exists());

        assert_eq!(store(&client, directory, || {}), [OBJECT]);
        assert_eq!(fs::read(client.path(DIRECTORY).join(OBJECT)).unwrap(), b"job");
        assert_eq!(client.lookup(directory, OBJECT).unwrap().attributes.size, 3);
    }
}

#[test]
fn a_new_directory_lasts_until_its_first_object() {
    let (client, objects, _) = repository();
    fs::remove_dir(client.path(DIRECTORY)).unwrap();
    let directory = client.lookup(objects, "ab").unwrap().inode;
    assert_eq!(store(&client, directory, || {}), [OBJECT]);

    fs::remove_dir_all(client.path(DIRECTORY)).unwrap();
    assert_eq!(client.lookup(objects, "ab").unwrap().inode, 0);
}

#[test]
fn a_removed_repository_stays_removed() {
    let (client, _, directory) = repository();
    fs::remove_dir_all(client.path(".git")).unwrap();
    assert!(client.create(directory, DRAFT, 0o444, 0).is_err() && !client.path(".git").exists());
}

#[test]
fn an_object_that_exists_is_kept() {
    let (client, _, directory) = repository();
    let path = client.path(DIRECTORY).join(OBJECT);
    assert_eq!(
        store(&client, directory, || fs::write(&path, "home").unwrap()),
        [OBJECT]
    );
    assert_eq!(fs::read(&path).unwrap(), b"home");
}

#[test]
fn a_pruned_object_cannot_be_kept() {
    let (client, _, directory) = repository();
    store(&client, directory, || {});
    let object = client.lookup(directory, OBJECT).unwrap().inode;
    let touch = SetAttributesRequest {
        valid: set_flag::MODIFY_TIME | set_flag::MODIFY_TIME_NOW,
        ..SetAttributesRequest::default()
    };
    client.with(Opcode::SetAttributes, object, &touch).unwrap();

    fs::remove_file(client.path(DIRECTORY).join(OBJECT)).unwrap();
    assert_eq!(
        client.with(Opcode::SetAttributes, object, &touch),
        Err(Errno::ESTALE)
    );
}
