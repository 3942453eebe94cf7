//! Tests of reading, writing, allocation and `ioctl`.

use std::os::unix::fs::PermissionsExt;

use afield_abi::fuse::{
    AllocateRequest, CopyRange64Reply, CopyRangeRequest, CreateRequest, EntryReply, IoctlReply, IoctlRequest,
    LinkRequest, OPEN_FOR_EXECUTION, Opcode, OpenReply, PollReply, PollRequest, ROOT_INODE, SYNC_DATA_ONLY,
    SeekReply, SeekRequest, SyncRequest, WriteReply, WriteRequest, open_reply_flag, write_flag,
};
use afield_linux::Errno;
use zerocopy::IntoBytes;

use super::super::Outcome;
use super::{Client, encode, record, z};

#[test]
fn data_round_trips() {
    let client = Client::new();
    let (entry, open) = client.create(ROOT_INODE, "f", 0o644, 0).unwrap();
    let (inode, handle) = (entry.inode, open.handle);
    let data: Vec<u8> = (0..1 << 20).map(|at| (at % 251) as u8).collect();
    assert_eq!(client.write(inode, handle, 0, &data, 0).unwrap(), 1 << 20);
    assert_eq!(client.read(inode, handle, 0, u32::MAX).unwrap(), data);
    assert_eq!(client.read(inode, handle, 1000, 10).unwrap(), data[1000..1010]);
    assert_eq!(
        client.read(inode, handle, (1 << 20) - 3, 100).unwrap(),
        data[(1 << 20) - 3..]
    );
    assert_eq!(client.read(inode, handle, 1 << 30, 100).unwrap(), b"");
    assert_eq!(
        client.read(inode, handle, u64::MAX, 100).unwrap_err(),
        Errno::EINVAL
    );
    for flags in [0, SYNC_DATA_ONLY] {
        let record = SyncRequest {
            handle,
            flags,
            padding: 0,
        };
        client.with(Opcode::Sync, inode, &record).unwrap();
    }
    client.release(inode, handle);
    assert_eq!(client.read(inode, handle, 0, 1).unwrap_err(), Errno::EBADF);
    assert_eq!(std::fs::read(client.path("f")).unwrap(), data);
}

#[test]
fn write_behind_replies_only_when_needed() {
    let client = Client::new();
    let (entry, open) = client.create(ROOT_INODE, "f", 0o644, 0).unwrap();
    let inode = entry.inode;
    let write = |handle, write_flags, data: &[u8]| {
        let record = WriteRequest {
            handle,
            offset: 2,
            size: data.len() as u32,
            write_flags,
            ..WriteRequest::default()
        };
        let parts = [record.as_bytes(), data];
        let request = encode(Opcode::Write as u32, inode, (client.uid, client.gid), &parts);
        let in_order = client.service.is_in_order(&request);
        assert_eq!(in_order, write_flags & write_flag::BEHIND != 0);
        client.send(Opcode::Write, inode, &parts)
    };
    // On a busy machine the write may be slow, which triggers a reply.
    let (outcome, _) = write(open.handle, write_flag::BEHIND, b"one");
    assert!(matches!(outcome, Outcome::NoReply | Outcome::Reply));
    let (outcome, reply) = write(
        open.handle,
        write_flag::BEHIND | write_flag::WANTS_REPLY,
        b"three",
    );
    assert!(matches!(outcome, Outcome::Reply));
    assert_eq!(record::<WriteReply>(&reply.unwrap()).size, 5);
    let (_, reply) = write(open.handle, 0, b"four");
    let reply: WriteReply = record(&reply.unwrap());
    assert_eq!((reply.size, reply.padding), (4, 0), "no request was made");
    assert_eq!(std::fs::read(client.path("f")).unwrap(), b"\0\0foure");
    let reader = client.open(inode, libc::O_RDONLY).unwrap();
    assert_eq!(reader.open_flags & open_reply_flag::BEHIND, 0);
    let (outcome, reply) = write(reader.handle, write_flag::BEHIND, b"x");
    assert!(matches!(outcome, Outcome::Reply));
    assert_eq!(reply.unwrap_err(), Errno::EBADF);
    for flag in [libc::O_SYNC, libc::O_DSYNC] {
        let open = client.open(inode, libc::O_WRONLY | flag).unwrap();
        assert_eq!(open.open_flags & open_reply_flag::BEHIND, 0);
    }
}

#[test]
fn handles_require_matching_inode_and_kind() {
    let client = Client::new();
    let (one, open) = client.create(ROOT_INODE, "one", 0o644, 0).unwrap();
    let (two, _) = client.create(ROOT_INODE, "two", 0o644, 0).unwrap();
    let directory = client.open_directory(ROOT_INODE).unwrap();
    assert_eq!(
        client.read(two.inode, open.handle, 0, 1).unwrap_err(),
        Errno::EBADF
    );
    assert_eq!(
        client.read(ROOT_INODE, directory.handle, 0, 1).unwrap_err(),
        Errno::EBADF
    );
    assert_eq!(client.read(one.inode, 999, 0, 1).unwrap_err(), Errno::EBADF);
    let record = afield_abi::fuse::ReadRequest {
        handle: open.handle,
        size: 4096,
        ..Default::default()
    };
    assert_eq!(
        client.with(Opcode::ReadDirectory, one.inode, &record),
        Err(Errno::EBADF)
    );
    assert_eq!(client.open_directory(one.inode).unwrap_err(), Errno::ENOTDIR);
    assert_eq!(
        client.open(ROOT_INODE, libc::O_RDONLY).unwrap_err(),
        Errno::EISDIR
    );
}

#[test]
fn appending_follows_the_flag_as_it_is_now() {
    let client = Client::new();
    std::fs::write(client.path("f"), "0123456789").unwrap();
    let inode = client.inode("f");
    let append = client.open(inode, libc::O_WRONLY | libc::O_APPEND).unwrap();
    assert_eq!(append.open_flags & open_reply_flag::DIRECT_IO, 1);
    let plain = client.open(inode, libc::O_RDWR).unwrap();
    assert_eq!(plain.open_flags & open_reply_flag::DIRECT_IO, 0);
    client
        .write(inode, append.handle, 0, b"a", libc::O_APPEND)
        .unwrap();
    client
        .write(inode, plain.handle, 0, b"b", libc::O_APPEND)
        .unwrap();
    client.write(inode, plain.handle, 0, b"c", 0).unwrap();
    let unset = client.write(inode, append.handle, 1, b"d", 0);
    let mut expected = b"cd23456789ab".to_vec();
    // `RWF_NOAPPEND` requires a recent kernel at home.
    if unset == Err(Errno::EOPNOTSUPP) {
        expected[1] = b'1';
    }
    assert_eq!(std::fs::read(client.path("f")).unwrap(), expected);
}

#[test]
fn opening_honours_flags() {
    let client = Client::new();
    std::fs::write(client.path("f"), "content").unwrap();
    let inode = client.inode("f");
    let execute = libc::O_RDONLY | OPEN_FOR_EXECUTION as i32;
    assert_eq!(client.open(inode, execute).unwrap_err(), Errno::EACCES);
    std::fs::set_permissions(client.path("f"), std::fs::Permissions::from_mode(0o755)).unwrap();
    client.open(inode, execute).unwrap();
    let odd =
        libc::O_RDWR | libc::O_NOFOLLOW | libc::O_CREAT | libc::O_EXCL | libc::O_NONBLOCK | libc::O_NOATIME;
    client.open(inode, odd | libc::O_TRUNC).unwrap();
    assert_eq!(client.attributes(inode).unwrap().size, 0);
    let direct = client.open(inode, libc::O_RDWR | libc::O_DIRECT);
    if let Ok(direct) = direct {
        assert_eq!(client.write(inode, direct.handle, 0, b"odd", 0), Ok(3));
        assert_eq!(client.read(inode, direct.handle, 1, 9).unwrap(), b"dd");
    }
    let readable = client.open(inode, libc::O_RDONLY).unwrap();
    assert_eq!(
        client.write(inode, readable.handle, 0, b"x", 0),
        Err(Errno::EBADF)
    );
}

#[test]
fn files_without_sizes_are_read_directly() {
    let client = Client {
        service: super::service(std::path::Path::new("/proc"), 10_000, None),
        ..Client::new()
    };
    let inode = client.inode("version");
    let open = client.open(inode, libc::O_RDONLY).unwrap();
    assert_eq!(open.open_flags, open_reply_flag::DIRECT_IO);
    assert_eq!(
        client.read(inode, open.handle, 0, 4096).unwrap(),
        std::fs::read("/proc/version").unwrap()
    );
}

#[test]
fn a_temporary_file_gets_a_name() {
    let client = Client::new();
    let create = CreateRequest {
        flags: (libc::O_RDWR | libc::O_TMPFILE) as u32,
        mode: libc::S_IFREG | 0o640,
        umask: 0,
        open_flags: 0,
    };
    let parts: [&[u8]; 2] = [create.as_bytes(), &z("#0")];
    let body = match client.call(Opcode::TemporaryFile, ROOT_INODE, &parts) {
        Err(Errno::EOPNOTSUPP) => afield_runner::skip("the file system does not support O_TMPFILE"),
        body => body.unwrap(),
    };
    let entry: EntryReply = record(&body);
    let open: OpenReply = record(&body[size_of::<EntryReply>()..]);
    assert_eq!(entry.attributes.links, 0);
    client.write(entry.inode, open.handle, 0, b"unnamed", 0).unwrap();
    assert_eq!(client.attributes(entry.inode).unwrap().size, 7);
    let link = LinkRequest {
        old_inode: entry.inode,
    };
    let named: EntryReply = client
        .ask(Opcode::Link, ROOT_INODE, &[link.as_bytes(), &z("named")])
        .unwrap();
    assert_eq!(named.inode, entry.inode);
    assert_eq!(std::fs::read(client.path("named")).unwrap(), b"unnamed");
}

#[test]
fn holes_are_made_and_found() {
    let client = Client::new();
    let (entry, open) = client.create(ROOT_INODE, "f", 0o644, 0).unwrap();
    let (inode, handle) = (entry.inode, open.handle);
    client.write(inode, handle, 0, &vec![1; 256 << 10], 0).unwrap();
    let allocate = AllocateRequest {
        handle,
        offset: 64 << 10,
        length: 64 << 10,
        mode: (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u32,
        padding: 0,
    };
    if client.with(Opcode::Allocate, inode, &allocate) == Err(Errno::EOPNOTSUPP) {
        afield_runner::skip("the file system does not support this fallocate mode");
    }
    let seek = |offset, whence: i32| -> Result<u64, Errno> {
        let record = SeekRequest {
            handle,
            offset,
            whence: whence as u32,
            padding: 0,
        };
        let reply: SeekReply = client.ask(Opcode::Seek, inode, &[record.as_bytes()])?;
        Ok(reply.offset)
    };
    assert_eq!(seek(0, libc::SEEK_HOLE), Ok(64 << 10));
    assert_eq!(seek(64 << 10, libc::SEEK_DATA), Ok(128 << 10));
    assert_eq!(seek(1 << 30, libc::SEEK_DATA), Err(Errno::ENXIO));
    assert_eq!(seek(0, 99), Err(Errno::EINVAL));
    let grow = AllocateRequest {
        handle,
        offset: 0,
        length: 512 << 10,
        mode: 0,
        padding: 0,
    };
    client.with(Opcode::Allocate, inode, &grow).unwrap();
    assert_eq!(client.attributes(inode).unwrap().size, 512 << 10);
}

#[test]
fn ranges_are_copied_at_home() {
    let client = Client::new();
    std::fs::write(client.path("from"), "0123456789").unwrap();
    let from = client.inode("from");
    let source = client.open(from, libc::O_RDONLY).unwrap();
    let (to, target) = client.create(ROOT_INODE, "to", 0o644, 0).unwrap();
    let copy = CopyRangeRequest {
        handle_in: source.handle,
        offset_in: 2,
        inode_out: to.inode,
        handle_out: target.handle,
        offset_out: 1,
        length: u64::MAX,
        flags: 0,
    };
    let reply: WriteReply = record(&client.with(Opcode::CopyRange, from, &copy).unwrap());
    assert_eq!(reply.size, 8);
    let reply: CopyRange64Reply = record(&client.with(Opcode::CopyRange64, from, &copy).unwrap());
    assert_eq!(reply.bytes, 8);
    assert_eq!(std::fs::read(client.path("to")).unwrap(), b"\x0023456789");
    assert_eq!(client.with(Opcode::CopyRange, to.inode, &copy), Err(Errno::EBADF));
}

#[test]
fn regular_files_are_always_ready() {
    let client = Client::new();
    let (entry, open) = client.create(ROOT_INODE, "f", 0o644, 0).unwrap();
    let poll = PollRequest {
        handle: open.handle,
        events: (libc::POLLIN | libc::POLLOUT) as u32,
        ..Default::default()
    };
    let reply: PollReply = record(&client.with(Opcode::Poll, entry.inode, &poll).unwrap());
    assert_eq!(reply.events, (libc::POLLIN | libc::POLLOUT) as u32);
}

#[test]
fn only_known_ioctls_are_forwarded() {
    let client = Client::new();
    let (entry, open) = client.create(ROOT_INODE, "f", 0o644, 0).unwrap();
    let mut ioctl = IoctlRequest {
        handle: open.handle,
        command: 0x8008_6601,
        out_size: 4,
        ..Default::default()
    };
    let flags = client.with(Opcode::Ioctl, entry.inode, &ioctl);
    if let Ok(body) = flags {
        let reply: IoctlReply = record(&body);
        assert_eq!((reply.result, body.len()), (0, size_of::<IoctlReply>() + 4));
    }
    for command in [0x5401, 0x5413, 0xc004_6666, u32::MAX] {
        ioctl.command = command;
        assert_eq!(
            client.with(Opcode::Ioctl, entry.inode, &ioctl),
            Err(Errno::ENOTTY)
        );
    }
    ioctl.command = 0x4008_6602;
    assert_eq!(
        client.with(Opcode::Ioctl, entry.inode, &ioctl),
        Err(Errno::EINVAL)
    );
}
