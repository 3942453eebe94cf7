//! Tests of file locks.

use std::os::fd::AsRawFd;

use afield_abi::fuse::{
    CreateRequest, EntryReply, FileLock, FlushRequest, LOCK_ASYNC, LOCK_FLOCK, LockReply, LockRequest,
    Opcode, OpenReply, ROOT_INODE, ReleaseRequest, ReplyHeader, release_flag,
};
use afield_linux::{Errno, Pid};
use rustix::fs::FlockOperation;
use zerocopy::IntoBytes;

use super::super::{LOCK_OFD, LockKind, Outcome, get_lock_reply, status_reply};
use super::{Client, encode, record, z};

fn request(handle: u64, kind: i32, flags: u32) -> LockRequest {
    LockRequest {
        handle,
        owner: 5,
        lock: FileLock {
            start: 10,
            end: 19,
            kind: kind as u32,
            pid: Pid::new(1),
        },
        flags,
        padding: 0,
    }
}

fn lock(
    client: &Client,
    opcode: Opcode,
    inode: u64,
    request: LockRequest,
) -> (Outcome, Result<Vec<u8>, Errno>) {
    client.send(opcode, inode, &[request.as_bytes()])
}

#[test]
fn flock_belongs_to_the_open_file() {
    let client = Client::new();
    let (entry, first) = client.create(ROOT_INODE, "f", 0o644, 0).unwrap();
    let second = client.open(entry.inode, libc::O_RDWR).unwrap();
    let flock = |handle, kind, opcode| lock(&client, opcode, entry.inode, request(handle, kind, LOCK_FLOCK));
    flock(first.handle, libc::F_WRLCK, Opcode::SetLock).1.unwrap();
    let at_home = std::fs::File::open(client.path("f")).unwrap();
    assert_eq!(
        rustix::fs::flock(&at_home, FlockOperation::NonBlockingLockShared),
        Err(rustix::io::Errno::AGAIN)
    );
    assert_eq!(
        flock(second.handle, libc::F_RDLCK, Opcode::SetLock).1,
        Err(Errno::EAGAIN)
    );
    let (Outcome::Wait(wait), _) = flock(second.handle, libc::F_RDLCK, Opcode::SetLockWait) else {
        panic!("it cannot be had");
    };
    assert_eq!(wait.unique(), 77);
    let waiting = std::thread::spawn(move || {
        let mut reply = Vec::new();
        wait.run(&mut reply);
        reply
    });
    let release = ReleaseRequest {
        handle: first.handle,
        release_flags: release_flag::FLOCK_UNLOCK,
        ..Default::default()
    };
    client.with(Opcode::Release, entry.inode, &release).unwrap();
    let reply: ReplyHeader = record(&waiting.join().unwrap());
    assert_eq!((reply.error, reply.unique), (0, 77));
    rustix::fs::flock(&at_home, FlockOperation::NonBlockingLockShared).unwrap();
    flock(second.handle, libc::F_UNLCK, Opcode::SetLock).1.unwrap();
    assert_eq!(flock(second.handle, 77, Opcode::SetLock).1, Err(Errno::EINVAL));
}

#[test]
fn a_creator_locks_first_and_unlocks_without_a_reply() {
    let client = Client::new();
    let create = || {
        let record = CreateRequest {
            flags: (libc::O_RDWR | libc::O_CREAT) as u32,
            mode: libc::S_IFREG | 0o600,
            umask: 0,
            open_flags: 0,
        };
        let parts: [&[u8]; 2] = [record.as_bytes(), &z("f")];
        let body = client.call(Opcode::Create, ROOT_INODE, &parts).unwrap();
        let open: OpenReply = super::record(&body[size_of::<EntryReply>()..]);
        let entry: EntryReply = super::record(&body);
        (entry.inode, open)
    };
    let (start, (inode, first)) = (std::time::Instant::now(), create());
    let (_, second) = create();
    let flock = |handle| {
        lock(
            &client,
            Opcode::SetLock,
            inode,
            request(handle, libc::F_WRLCK, LOCK_FLOCK),
        )
    };
    match flock(second.handle).0 {
        Outcome::Wait(rival) => {
            flock(first.handle).1.unwrap();
            let mut reply = Vec::new();
            rival.yield_to_creator();
            rival.run(&mut reply);
            assert_eq!(super::record::<ReplyHeader>(&reply).error, -libc::EAGAIN);
        }
        other => {
            assert!(
                start.elapsed().as_millis() > 200,
                "{other:?} while the file is new"
            );
            let unlock = request(second.handle, libc::F_UNLCK, LOCK_FLOCK);
            lock(&client, Opcode::SetLock, inode, unlock).1.unwrap();
            flock(first.handle).1.unwrap();
        }
    }
    let at_home = std::fs::File::open(client.path("f")).unwrap();
    let try_at_home = || rustix::fs::flock(&at_home, FlockOperation::NonBlockingLockShared);
    assert_eq!(try_at_home(), Err(rustix::io::Errno::AGAIN));

    let behind = |handle, kind| {
        let request = request(handle, kind, LOCK_FLOCK | LOCK_ASYNC);
        let bytes = encode(Opcode::SetLock as u32, inode, (0, 0), &[request.as_bytes()]);
        assert!(client.service.is_in_order(&bytes));
        lock(&client, Opcode::SetLock, inode, request)
    };
    assert!(matches!(behind(first.handle, libc::F_UNLCK).0, Outcome::NoReply));
    try_at_home().unwrap();
    rustix::fs::flock(&at_home, FlockOperation::Unlock).unwrap();
    // The node may not grant a lock. That and an invalid release are ignored.
    assert!(matches!(behind(first.handle, libc::F_WRLCK).0, Outcome::NoReply));
    assert!(matches!(behind(u64::MAX, libc::F_UNLCK).0, Outcome::NoReply));
    try_at_home().unwrap();
}

#[test]
fn record_locks_go_to_the_deputy() {
    let client = Client::new();
    let (entry, open) = client.create(ROOT_INODE, "f", 0o644, 0).unwrap();
    for (opcode, expected) in [
        (Opcode::GetLock, LockKind::Get),
        (Opcode::SetLock, LockKind::Set),
        (Opcode::SetLockWait, LockKind::SetWait),
    ] {
        let (outcome, _) = lock(
            &client,
            opcode,
            entry.inode,
            request(open.handle, libc::F_WRLCK, 0),
        );
        let Outcome::RecordLock {
            unique,
            pid,
            owner,
            inode,
            descriptor,
            kind,
            lock,
        } = outcome
        else {
            panic!("a record lock");
        };
        assert_eq!((unique, pid, owner), (77, Pid::current(), 5));
        assert_eq!((inode, kind), (entry.inode, expected));
        assert_eq!((lock.l_start, lock.l_len), (10, 10));
        assert_eq!(i32::from(lock.l_type), libc::F_WRLCK);
        assert!(descriptor.as_raw_fd() >= 0);
    }
    let unlock = request(open.handle, libc::F_UNLCK, LOCK_ASYNC);
    let (outcome, _) = lock(&client, Opcode::SetLock, entry.inode, unlock);
    assert!(matches!(
        outcome,
        Outcome::RecordLock {
            kind: LockKind::Unlock,
            ..
        }
    ));
    let mut odd = request(open.handle, libc::F_WRLCK, 0);
    odd.lock.end = 3;
    assert_eq!(
        lock(&client, Opcode::SetLock, entry.inode, odd).1,
        Err(Errno::EINVAL)
    );
    odd.lock.end = u64::MAX;
    assert_eq!(
        lock(&client, Opcode::SetLock, entry.inode, odd).1,
        Err(Errno::EINVAL)
    );
    let flush = FlushRequest {
        handle: open.handle,
        lock_owner: 5,
        ..Default::default()
    };
    let (outcome, reply) = client.send(Opcode::Flush, entry.inode, &[flush.as_bytes()]);
    reply.unwrap();
    assert!(matches!(outcome, Outcome::Flush { owner: 5, inode, .. } if inode == entry.inode));
}

#[test]
fn ofd_locks_are_held_by_the_file_service() {
    let client = Client::new();
    let (entry, first) = client.create(ROOT_INODE, "f", 0o644, 0).unwrap();
    let second = client.open(entry.inode, libc::O_RDWR).unwrap();
    let ask = |handle, kind, opcode| lock(&client, opcode, entry.inode, request(handle, kind, LOCK_OFD));
    ask(first.handle, libc::F_WRLCK, Opcode::SetLock).1.unwrap();
    assert_eq!(
        ask(second.handle, libc::F_WRLCK, Opcode::SetLock).1,
        Err(Errno::EAGAIN)
    );
    let found: LockReply = record(&ask(second.handle, libc::F_WRLCK, Opcode::GetLock).1.unwrap());
    assert_eq!((found.lock.start, found.lock.end), (10, 19));
    assert_eq!(found.lock.kind, libc::F_WRLCK as u32);
    let (Outcome::Wait(wait), _) = ask(second.handle, libc::F_WRLCK, Opcode::SetLockWait) else {
        panic!("it cannot be had");
    };
    client.release(entry.inode, first.handle);
    let mut reply = Vec::new();
    wait.run(&mut reply);
    assert_eq!(record::<ReplyHeader>(&reply).error, 0);
}

#[test]
fn replies_for_deputies() {
    let lock = libc::flock {
        l_type: libc::F_RDLCK as i16,
        l_whence: 0,
        l_start: 100,
        l_len: 0,
        l_pid: 42,
    };
    let bytes = get_lock_reply(9, &lock);
    let header: ReplyHeader = record(&bytes);
    let reply: LockReply = record(&bytes[size_of::<ReplyHeader>()..]);
    assert_eq!((header.unique, header.length as usize), (9, bytes.len()));
    assert_eq!((reply.lock.start, reply.lock.end), (100, i64::MAX as u64));
    assert_eq!(reply.lock.pid, Pid::new(42));
    let header: ReplyHeader = record(&status_reply(9, Errno::EAGAIN));
    assert_eq!((header.error, header.length), (-libc::EAGAIN, 16));
}
