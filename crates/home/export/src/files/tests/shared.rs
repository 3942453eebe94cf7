//! Tests of data transfer through memory shared with the node.

use std::io::Read as _;
use std::os::fd::AsFd;
use std::process::{Command, Stdio};
use std::sync::Arc;

use afield_abi::fuse::{
    Opcode, READ_HAND_OVER, READ_SHARED, ROOT_INODE, ReadRequest, SharedReadReply, WriteReply, WriteRequest,
    shared_read_flag, write_flag,
};
use afield_link::fd_channel::{DescriptorId, FdChannel};
use afield_link::sys::{AREA_BYTES, Area};
use zerocopy::{FromBytes, IntoBytes};

use super::{Client, coherence};
use crate::files::{Outcome, WriteTimer};
use crate::test_support;

const PLACE: usize = 3 << 16;

fn read(handle: u64, offset: u64, size: u32, place: u32) -> ReadRequest {
    ReadRequest {
        handle,
        offset,
        size,
        read_flags: READ_SHARED,
        shared_offset: place,
        ..ReadRequest::default()
    }
}

fn write(handle: u64, size: u32, flags: u32, place: u32) -> WriteRequest {
    WriteRequest {
        handle,
        size,
        write_flags: write_flag::SHARED | flags,
        shared_offset: place,
        ..WriteRequest::default()
    }
}

#[test]
fn io_uses_shared_memory() {
    let memory = Area::create().unwrap();
    let client = Client::sharing(Area::map(memory.as_fd()).unwrap());
    let contents: Vec<u8> = (0..300_000u32).map(|at| (at % 251) as u8).collect();
    let (entry, open) = client.create(ROOT_INODE, "f", 0o644, 0).unwrap();
    rustix::io::pwrite(&memory, &contents, PLACE as u64).unwrap();
    let size = contents.len() as u32;
    let request = write(open.handle, size, 0, PLACE as u32);
    let reply: WriteReply = client
        .ask(Opcode::Write, entry.node, &[request.as_bytes()])
        .unwrap();
    assert_eq!(reply.size, size);
    assert_eq!(std::fs::read(client.path("f")).unwrap(), contents);
    // The read stops at the end of the file.
    let request = read(open.handle, 100, 1 << 20, 70_000);
    let body = client
        .call(Opcode::Read, entry.node, &[request.as_bytes()])
        .unwrap();
    let reply = SharedReadReply::read_from_bytes(&body).unwrap();
    assert_eq!(reply.size, size - 100);
    let mut bytes = vec![0; contents.len() - 100];
    rustix::io::pread(&memory, &mut bytes, 70_000).unwrap();
    assert_eq!(bytes, contents[100..]);
    // Write-behind gets no reply, unless it has to wait for the disk.
    let timer = WriteTimer::now();
    let request = write(open.handle, 10, write_flag::BEHIND, 70_000);
    let (outcome, _, _) = client.change(Opcode::Write, entry.node, &[request.as_bytes()]);
    assert!(
        matches!(outcome, Outcome::NoReply) || timer.was_slow(),
        "{outcome:?}"
    );
    assert_eq!(std::fs::read(client.path("f")).unwrap()[..10], contents[100..110]);
    // Writeback of a mapped page does not extend the file.
    let request = write(open.handle, size + 4096, write_flag::CACHE, PLACE as u32);
    let reply: WriteReply = client
        .ask(Opcode::Write, entry.node, &[request.as_bytes()])
        .unwrap();
    assert_eq!(reply.size, size + 4096);
    assert_eq!(
        std::fs::metadata(client.path("f")).unwrap().len(),
        u64::from(size)
    );
}

#[test]
fn out_of_bounds_access_is_rejected() {
    let memory = Area::create().unwrap();
    let client = Client::sharing(Area::map(memory.as_fd()).unwrap());
    let alone = Client::new();
    for client in [&client, &alone] {
        let (entry, open) = client.create(ROOT_INODE, "f", 0o644, 0).unwrap();
        client.write(entry.node, open.handle, 0, b"text", 0).unwrap();
        for (size, place) in [
            (4096, AREA_BYTES as u32),
            (4096, AREA_BYTES as u32 - 4095),
            (1, u32::MAX),
            (u32::MAX, AREA_BYTES as u32 - 4096),
        ] {
            let request = read(open.handle, 0, size, place);
            let result = client.call(Opcode::Read, entry.node, &[request.as_bytes()]);
            assert_eq!(result, Err(libc::EINVAL), "{size} {place}");
            let request = write(open.handle, size, 0, place);
            let result = client.call(Opcode::Write, entry.node, &[request.as_bytes()]);
            assert_eq!(result, Err(libc::EINVAL), "{size} {place}");
        }
        // A shared-memory write must not also carry inline data.
        let request = write(open.handle, 4, 0, 0);
        let result = client.call(Opcode::Write, entry.node, &[request.as_bytes(), b"more"]);
        assert_eq!(result, Err(libc::EINVAL));
        assert_eq!(std::fs::read(client.path("f")).unwrap(), b"text");
    }
    // This client has no shared memory.
    let (entry, open) = alone.create(ROOT_INODE, "g", 0o644, 0).unwrap();
    let request = read(open.handle, 0, 4096, 0);
    let result = alone.call(Opcode::Read, entry.node, &[request.as_bytes()]);
    assert_eq!(result, Err(libc::EINVAL));
}

#[test]
fn quiet_read_only_files_are_handed_over() {
    let memory = Area::create().unwrap();
    let (home, node) = FdChannel::pair().unwrap();
    let fd_channel = Some(Arc::new(home));
    let mut reported = Vec::new();
    for mut client in [coherence::caching_client(), Client::new()] {
        let area = Area::map(memory.as_fd()).unwrap();
        let Client { service, home, .. } = client;
        client = Client {
            service: service.sharing(Some(area), fd_channel.clone()),
            home,
            ..client
        };
        test_support::write(&client.path("f"), "text");
        let f = client.node("f");
        let is_handed = |flags, read_flags| {
            let open = client.open(f, flags).unwrap();
            let mut request = read(open.handle, 0, 4096, 0);
            request.read_flags |= read_flags;
            let body = client.call(Opcode::Read, f, &[request.as_bytes()]).unwrap();
            let reply = SharedReadReply::read_from_bytes(&body).unwrap();
            assert_eq!(reply.size, 4);
            let given = node.receive().unwrap();
            let is_handed = reply.flags & shared_read_flag::HANDED_OVER != 0;
            assert_eq!(is_handed, given.is_some());
            if let Some((what, Some(file))) = given {
                assert_eq!(what, DescriptorId::File(open.handle));
                assert_eq!(rustix::io::pread(&file, &mut [0; 9], 1).unwrap(), 3);
            }
            is_handed
        };
        reported.push([
            is_handed(libc::O_RDONLY, READ_HAND_OVER),
            is_handed(libc::O_RDONLY, 0),
            is_handed(libc::O_RDWR, READ_HAND_OVER),
        ]);
        // An external writer could modify the file through a mapping without raising an event.
        let script = "exec 3>> f; echo; read -r end";
        let mut writer = test_support::start(
            Command::new("sh")
                .args(["-c", script])
                .current_dir(&client.home.0)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped()),
        )
        .unwrap();
        writer.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        if client.service.coherence().is_some() {
            // The invalidation precedes the reply for any descriptor passed before home saw the writer.
            assert_eq!(coherence::invalidations(&client), [format!("{f} contents")]);
        }
        assert!(!is_handed(libc::O_RDONLY, READ_HAND_OVER));
        drop(writer.stdin.take());
        writer.wait().unwrap();
    }
    assert_eq!(reported, [[true, false, false], [false; 3]]);
}
