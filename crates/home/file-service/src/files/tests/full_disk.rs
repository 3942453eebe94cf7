//! Tests of a file service whose disk is full.

use std::process::Command;
use std::sync::Arc;

use afield_abi::fuse::{Opcode, ROOT_INODE};
use afield_linux::Errno;

use super::{Client, z};
use crate::test_support;

#[test]
fn a_write_waits_for_the_space_of_a_removed_file() {
    if !test_support::may_mount() {
        return;
    }
    let client = Client::new();
    let mount = ["-t", "tmpfs", "-o", "size=64k", "none"];
    std::fs::create_dir(client.path("disk")).unwrap();
    let status = test_support::run(Command::new("mount").args(mount).arg(client.path("disk")));
    assert!(status.unwrap().success());
    std::fs::write(client.path("disk/big"), [1; 64 << 10]).unwrap();

    let disk = client.lookup(ROOT_INODE, "disk").unwrap().inode;
    let big = client.lookup(disk, "big").unwrap().inode;
    let (small, open) = client.create(disk, "small", 0o644, 0).unwrap();
    let write = || client.write(small.inode, open.handle, 0, b"x", 0);
    assert_eq!(write(), Err(Errno::ENOSPC));

    client.call(Opcode::Unlink, disk, &[&z("big")]).unwrap();
    let file = Arc::downgrade(&client.service.tree.inodes.get(big).unwrap().resident().unwrap());
    std::thread::scope(|scope| {
        // The write has failed once when it takes a reference to the removed file.
        let writer = scope.spawn(write);
        while file.strong_count() == 1 && !writer.is_finished() {
            std::thread::yield_now();
        }
        client.forget(big, 1);
        assert_eq!(writer.join().unwrap(), Ok(1));
    });

    let status = test_support::run(Command::new("umount").arg("-l").arg(client.path("disk")));
    assert!(status.unwrap().success());
}
