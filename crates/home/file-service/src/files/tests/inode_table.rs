//! Tests of the inode table: lookup counts, descriptor eviction, unlinked files and concurrency.

use std::os::unix::fs::MetadataExt;
use std::sync::Barrier;

use afield_abi::fuse::{
    BatchForgetRequest, EntryReply, ForgetOne, Opcode, ROOT_INODE, ReadRequest, ReplyHeader, RequestHeader,
    SetAttributesRequest, set_flag,
};
use afield_linux::{Errno, Pid};
use zerocopy::{FromBytes, IntoBytes};

use super::{Client, encode, record, z};
use crate::files::Counts;

#[test]
fn inodes_are_dropped_when_all_lookups_are_forgotten() {
    let client = Client::new();
    std::fs::write(client.path("f"), "").unwrap();
    let inode = client.inode("f");
    assert_eq!(client.inode("f"), inode);
    client.forget(inode, 1);
    client.attributes(inode).unwrap();
    client.forget(inode, 1);
    assert_eq!(client.attributes(inode), Err(Errno::ESTALE));
    let again = client.inode("f");
    assert_ne!(again, inode, "ids are not used again");
    client.forget(again, u64::MAX);
    assert_eq!(client.attributes(again), Err(Errno::ESTALE));
    client.forget(ROOT_INODE, u64::MAX);
    client.attributes(ROOT_INODE).unwrap();
}

#[test]
fn a_prefetch_leaves_a_guests_file_reachable() {
    let client = Client::new();
    std::fs::write(client.path("f"), "").unwrap();
    let look_up = |unique, pid| {
        let mut request = encode(
            Opcode::Lookup as u32,
            ROOT_INODE,
            (client.uid, client.gid),
            &[&z("f")],
        );
        let (header, _) = RequestHeader::mut_from_prefix(&mut request).unwrap();
        (header.unique, header.pid) = (unique, pid);

        let mut reply = Vec::new();
        client.service.handle(&request, &mut reply);
        record::<EntryReply>(&reply[size_of::<ReplyHeader>()..]).inode
    };

    let inode = look_up(2, Pid::current());
    assert_eq!(look_up(crate::files::PREFETCH_ID, Pid::NONE), inode);
    std::fs::remove_file(client.path("f")).unwrap();
    client.open(inode, libc::O_WRONLY).unwrap();
}

#[test]
fn batch_forget() {
    let client = Client::new();
    let mut ones = Vec::new();
    for number in 0..10 {
        let name = number.to_string();
        std::fs::write(client.path(&name), "").unwrap();
        let one = ForgetOne {
            inode: client.inode(&name),
            lookups: 1,
        };
        ones.extend_from_slice(one.as_bytes());
    }
    assert_eq!(client.service.counts().inodes, 11);
    // A count that is too large does no harm.
    let record = BatchForgetRequest {
        count: u32::MAX,
        padding: 0,
    };
    client
        .call(Opcode::BatchForget, ROOT_INODE, &[record.as_bytes(), &ones])
        .unwrap();
    assert_eq!(client.service.counts().inodes, 1);
}

#[test]
fn listing_costs_no_descriptors() {
    let client = Client::new();
    for number in 0..50 {
        std::fs::write(client.path(&number.to_string()), "").unwrap();
    }
    let handle = client.open_directory(ROOT_INODE).unwrap().handle;
    let request = ReadRequest {
        handle,
        size: 1 << 20,
        ..Default::default()
    };
    client
        .with(Opcode::ReadDirectoryPlus, ROOT_INODE, &request)
        .unwrap();
    let Counts {
        inodes, descriptors, ..
    } = client.service.counts();
    assert_eq!((inodes, descriptors), (51, 1));
    for number in 0..50 {
        client.attributes(client.inode(&number.to_string())).unwrap();
    }
    assert_eq!(client.service.counts().descriptors, 51);
}

#[test]
fn a_file_is_found_under_an_earlier_name() {
    let client = Client::new();
    std::fs::write(client.path("stored"), "data").unwrap();
    let inode = client.inode("stored");
    let lose_latest_name = || {
        std::fs::create_dir(client.path("tree")).unwrap();
        std::fs::hard_link(client.path("stored"), client.path("tree/linked")).unwrap();
        assert_eq!(
            client.lookup(client.inode("tree"), "linked").unwrap().inode,
            inode
        );
        client.service.tree.inodes.evict_all();
        std::fs::remove_dir_all(client.path("tree")).unwrap();
    };

    lose_latest_name();
    assert_eq!(client.attributes(inode).unwrap().size, 4);
    lose_latest_name();
    let open = client.open(inode, libc::O_RDONLY).unwrap();
    client.release(inode, open.handle);

    lose_latest_name();
    std::fs::rename(client.path("stored"), client.path("moved")).unwrap();
    std::fs::write(client.path("stored"), "another").unwrap();
    assert_eq!(client.attributes(inode), Err(Errno::ESTALE));
}

#[test]
fn descriptors_are_bounded_and_found_again() {
    let client = Client::with_budget(8);
    let mut directory = ROOT_INODE;
    let mut path = client.home.0.clone();
    let mut inodes = Vec::new();
    for depth in 0..60 {
        let name = format!("d{depth}");
        path.push(&name);
        std::fs::create_dir(&path).unwrap();
        std::fs::write(path.join("f"), vec![b'x'; depth]).unwrap();
        directory = client.lookup(directory, &name).unwrap().inode;
        inodes.push((directory, client.lookup(directory, "f").unwrap().inode));
    }
    for (depth, &(directory, file)) in inodes.iter().enumerate().rev() {
        assert_eq!(client.attributes(file).unwrap().size, depth as u64);
        let open = client.open(file, libc::O_RDONLY).unwrap();
        assert_eq!(client.read(file, open.handle, 0, 100).unwrap().len(), depth);
        client.release(file, open.handle);
        assert_eq!(client.lookup(directory, "f").unwrap().inode, file);
    }
    let Counts {
        handles, descriptors, ..
    } = client.service.counts();
    assert_eq!(handles, 0);
    assert!(descriptors <= 80, "{descriptors} descriptors");
    client.lookup(ROOT_INODE, "d0").unwrap();
    for _ in 0..4 {
        client.service.tree.trim();
    }
    assert_eq!(client.service.counts().descriptors, 1);
    for (depth, &(_, file)) in inodes.iter().enumerate() {
        assert_eq!(client.attributes(file).unwrap().size, depth as u64);
    }
}

#[test]
fn open_uses_the_looked_up_inode() {
    let client = Client::new();
    std::fs::write(client.path("f"), "old").unwrap();
    let inode = client.inode("f");
    std::fs::write(client.path("g"), "new one").unwrap();
    std::fs::rename(client.path("g"), client.path("f")).unwrap();
    let open = client.open(inode, libc::O_RDONLY).unwrap();
    assert_eq!(client.read(inode, open.handle, 0, 10).unwrap(), b"old");
    assert_ne!(client.inode("f"), inode);
}

#[test]
fn replaced_file_is_stale() {
    let client = Client::new();
    std::fs::write(client.path("f"), "old").unwrap();
    let inode = client.inode("f");
    for _ in 0..4 {
        client.service.tree.trim();
    }
    std::fs::write(client.path("g"), "new one").unwrap();
    std::fs::rename(client.path("g"), client.path("f")).unwrap();
    assert_eq!(client.attributes(inode), Err(Errno::ESTALE));
    assert_eq!(client.open(inode, libc::O_RDONLY).unwrap_err(), Errno::ESTALE);
    std::fs::remove_file(client.path("f")).unwrap();
    assert_eq!(client.attributes(inode), Err(Errno::ESTALE));
    std::fs::write(client.path("f"), "").unwrap();
    assert_ne!(client.inode("f"), inode);
}

#[test]
fn open_files_outlive_their_names() {
    let client = Client::with_budget(1);
    let (entry, open) = client.create(ROOT_INODE, "f", 0o644, 0).unwrap();
    let (inode, handle) = (entry.inode, open.handle);
    client.write(inode, handle, 0, b"data", 0).unwrap();
    client.call(Opcode::Unlink, ROOT_INODE, &[&z("f")]).unwrap();
    for number in 0..20 {
        let (entry, open) = client.create(ROOT_INODE, &number.to_string(), 0o644, 0).unwrap();
        client.release(entry.inode, open.handle);
    }
    for _ in 0..4 {
        client.service.tree.trim();
    }
    let attributes = client.attributes(inode).unwrap();
    assert_eq!((attributes.links, attributes.size), (0, 4));
    let request = SetAttributesRequest {
        valid: set_flag::SIZE | set_flag::MODE,
        size: 2,
        mode: 0o600,
        ..Default::default()
    };
    client.with(Opcode::SetAttributes, inode, &request).unwrap();
    assert_eq!(client.read(inode, handle, 0, 10).unwrap(), b"da");
    // Reopen the unlinked file, as through /proc/self/fd.
    let second = client.open(inode, libc::O_RDONLY).unwrap();
    assert_eq!(client.read(inode, second.handle, 0, 10).unwrap(), b"da");
    client.release(inode, handle);
    client.release(inode, second.handle);
    client.forget(inode, 1);
    assert_eq!(client.attributes(inode), Err(Errno::ESTALE));
}

#[test]
fn home_moves_an_open_file() {
    let client = Client::new();
    std::fs::write(client.path("f"), "data").unwrap();
    let inode = client.inode("f");
    let open = client.open(inode, libc::O_RDONLY).unwrap();
    std::fs::rename(client.path("f"), client.path("g")).unwrap();
    std::fs::write(client.path("f"), "").unwrap();
    assert_eq!(client.attributes(inode).unwrap().size, 4);
    assert_eq!(client.read(inode, open.handle, 0, 10).unwrap(), b"data");
    assert_eq!(client.inode("g"), inode);
    assert_ne!(client.inode("f"), inode);
}

#[test]
fn threads_share_the_service() {
    let client = Client::with_budget(16);
    for number in 0..8 {
        std::fs::create_dir(client.path(&number.to_string())).unwrap();
    }
    let (client, barrier) = (&client, Barrier::new(8));
    std::thread::scope(|scope| {
        for thread in 0..8u32 {
            let barrier = &barrier;
            scope.spawn(move || {
                barrier.wait();
                for round in 0..200u32 {
                    let parent = client.inode(&(round % 8).to_string());
                    let name = format!("{thread}-{round}");
                    let umask = if thread % 2 == 0 { 0o022 } else { 0o077 };
                    let (entry, open) = client.create(parent, &name, 0o666, umask).unwrap();
                    assert_eq!(entry.attributes.mode & 0o777, 0o666 & !umask);
                    client
                        .write(entry.inode, open.handle, 0, name.as_bytes(), 0)
                        .unwrap();
                    assert_eq!(
                        client.read(entry.inode, open.handle, 0, 100).unwrap(),
                        name.as_bytes()
                    );
                    client.release(entry.inode, open.handle);
                    assert_eq!(client.lookup(parent, &name).unwrap().inode, entry.inode);
                    client.call(Opcode::Unlink, parent, &[&z(&name)]).unwrap();
                    client.forget(entry.inode, 2);
                    client.forget(parent, 1);
                }
            });
        }
    });
    let Counts {
        inodes,
        handles,
        descriptors,
        ..
    } = client.service.counts();
    assert_eq!((inodes, handles, descriptors), (1, 0, 1));
    assert_eq!(std::fs::metadata(client.path("0")).unwrap().nlink(), 2);
}

#[test]
fn a_used_directory_and_those_above_it_are_found_after_a_move() {
    let client = Client::new();
    std::fs::create_dir_all(client.path("top/middle/used")).unwrap();
    let top = client.inode("top");
    let middle = client.lookup(top, "middle").unwrap().inode;
    let used = client.lookup(middle, "used").unwrap().inode;
    let (service, user) = (&client.service, afield_linux::Pid::new(7));

    // The descriptors are already closed when the use is reported.
    service.tree.inodes.evict_all();
    assert_eq!(service.used_directories.update(&[(used, user)], false), []);
    service.tree.inodes.evict_all();
    assert_eq!(service.counts().descriptors, 2);

    std::fs::rename(client.path("top"), client.path("moved")).unwrap();
    assert_eq!(client.lookup(middle, "used").unwrap().inode, used);
    service.tree.inodes.evict_all();
    assert_eq!(client.lookup(top, "middle").unwrap().inode, middle);

    service.used_directories.update(&[], true);
    service.tree.inodes.evict_all();
    assert_eq!(service.counts().descriptors, 1);
}
