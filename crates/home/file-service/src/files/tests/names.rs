//! Tests of looking up, creating, renaming and removing directory entries.

use std::os::unix::fs::{MetadataExt, PermissionsExt};

use afield_abi::fuse::{
    EntryReply, LinkRequest, MakeDirectoryRequest, MakeNodeRequest, Opcode, ROOT_INODE, Rename2Request,
    RenameRequest,
};
use afield_linux::Errno;
use zerocopy::IntoBytes;

use super::{Client, z};

fn make_directory(client: &Client, parent: u64, name: &str) -> Result<EntryReply, Errno> {
    let record = MakeDirectoryRequest {
        mode: 0o777,
        umask: 0o027,
    };
    client.ask(Opcode::MakeDirectory, parent, &[record.as_bytes(), &z(name)])
}

fn rename(client: &Client, from: (u64, &str), to: (u64, &str), flags: u32) -> Result<Vec<u8>, Errno> {
    let record = Rename2Request {
        new_directory: to.0,
        flags,
        padding: 0,
    };
    client.call(
        Opcode::Rename2,
        from.0,
        &[record.as_bytes(), &z(from.1), &z(to.1)],
    )
}

#[test]
fn lookups_describe_existing_files() {
    let client = Client::new();
    std::fs::write(client.path("file"), "12345").unwrap();
    let entry = client.lookup(ROOT_INODE, "file").unwrap();
    let metadata = std::fs::metadata(client.path("file")).unwrap();
    assert!(entry.inode > ROOT_INODE);
    assert_eq!(entry.attributes.inode, metadata.ino());
    assert_eq!(entry.attributes.size, 5);
    assert_eq!(entry.attributes.mode, metadata.mode());
    assert_eq!(entry.attributes.mtime, metadata.mtime() as u64);
    assert_eq!(entry.attributes.mtime_nanoseconds, metadata.mtime_nsec() as u32);
    assert_eq!(client.lookup(ROOT_INODE, "file").unwrap().inode, entry.inode);
    assert_eq!(client.lookup(ROOT_INODE, "none").unwrap_err(), Errno::ENOENT);
    assert_eq!(client.lookup(entry.inode, "below").unwrap_err(), Errno::ENOTDIR);
    assert_eq!(
        client.lookup(ROOT_INODE, &"n".repeat(256)).unwrap_err(),
        Errno::ENAMETOOLONG
    );
    assert_eq!(
        client.lookup(ROOT_INODE, &"n".repeat(5000)).unwrap_err(),
        Errno::ENAMETOOLONG
    );
}

#[test]
fn dot_entries_cannot_escape_the_root() {
    let client = Client::new();
    let directory = make_directory(&client, ROOT_INODE, "d").unwrap().inode;
    let below = make_directory(&client, directory, "e").unwrap().inode;
    assert_eq!(client.lookup(ROOT_INODE, "..").unwrap().inode, ROOT_INODE);
    assert_eq!(client.lookup(ROOT_INODE, ".").unwrap().inode, ROOT_INODE);
    assert_eq!(client.lookup(directory, ".").unwrap().inode, directory);
    assert_eq!(client.lookup(directory, "..").unwrap().inode, ROOT_INODE);
    assert_eq!(client.lookup(below, "..").unwrap().inode, directory);
    for name in ["", "a/b", "/", "../x"] {
        assert_eq!(client.lookup(directory, name).unwrap_err(), Errno::EINVAL);
    }
    for name in [".", ".."] {
        assert_eq!(
            make_directory(&client, directory, name).unwrap_err(),
            Errno::EINVAL
        );
        assert_eq!(
            client.call(Opcode::RemoveDirectory, directory, &[&z(name)]),
            Err(Errno::EINVAL)
        );
    }
}

#[test]
fn hard_links_share_an_inode() {
    let client = Client::new();
    let (entry, open) = client.create(ROOT_INODE, "one", 0o644, 0).unwrap();
    client.release(entry.inode, open.handle);
    let record = LinkRequest {
        old_inode: entry.inode,
    };
    let second: EntryReply = client
        .ask(Opcode::Link, ROOT_INODE, &[record.as_bytes(), &z("two")])
        .unwrap();
    assert_eq!(second.inode, entry.inode);
    assert_eq!(second.attributes.links, 2);
    assert_eq!(client.inode("one"), client.inode("two"));
    assert_eq!(
        client.call(Opcode::Link, ROOT_INODE, &[record.as_bytes(), &z("two")]),
        Err(Errno::EEXIST)
    );
}

#[test]
fn a_symbolic_link_can_be_linked_and_read() {
    let client = Client::new();
    let target = "t".repeat(4095);
    let entry: EntryReply = client
        .ask(Opcode::SymbolicLink, ROOT_INODE, &[&z("link"), &z(&target)])
        .unwrap();
    assert_eq!(entry.attributes.mode & libc::S_IFMT, libc::S_IFLNK);
    assert_eq!(
        client.call(Opcode::ReadLink, entry.inode, &[]).unwrap(),
        target.as_bytes()
    );
    let record = LinkRequest {
        old_inode: entry.inode,
    };
    let other: EntryReply = client
        .ask(Opcode::Link, ROOT_INODE, &[record.as_bytes(), &z("other")])
        .unwrap();
    assert_eq!(other.inode, entry.inode);
    std::fs::write(client.path("file"), "").unwrap();
    assert_eq!(
        client.call(Opcode::ReadLink, client.inode("file"), &[]),
        Err(Errno::EINVAL)
    );
    assert_eq!(
        client.open(entry.inode, libc::O_RDONLY).unwrap_err(),
        Errno::ELOOP
    );
}

#[test]
fn inodes_of_every_type_are_created() {
    let client = Client::new();
    for (name, kind) in [
        ("fifo", libc::S_IFIFO),
        ("socket", libc::S_IFSOCK),
        ("file", libc::S_IFREG),
    ] {
        let record = MakeNodeRequest {
            mode: kind | 0o666,
            device: 0,
            umask: 0o022,
            padding: 0,
        };
        let entry: EntryReply = client
            .ask(Opcode::MakeNode, ROOT_INODE, &[record.as_bytes(), &z(name)])
            .unwrap();
        assert_eq!(entry.attributes.mode, kind | 0o644);
        let open = client.open(entry.inode, libc::O_RDWR);
        if kind == libc::S_IFREG {
            open.unwrap();
        } else {
            assert_eq!(open.unwrap_err(), Errno::ENXIO);
            client.service.tree.path_descriptor(entry.inode).unwrap();
        }
    }
}

#[test]
fn the_umask_is_the_callers() {
    let client = Client::new();
    let (first, _) = client.create(ROOT_INODE, "a", 0o666, 0o077).unwrap();
    let (second, _) = client.create(ROOT_INODE, "b", 0o6777, 0).unwrap();
    assert_eq!(first.attributes.mode & 0o7777, 0o600);
    assert_eq!(second.attributes.mode & 0o7777, 0o6777);
    let entry = make_directory(&client, ROOT_INODE, "d").unwrap();
    assert_eq!(entry.attributes.mode & 0o7777, 0o750);
}

#[test]
fn renamed_inodes_stay_reachable() {
    let client = Client::new();
    let directory = make_directory(&client, ROOT_INODE, "d").unwrap().inode;
    std::fs::write(client.path("a"), "A").unwrap();
    std::fs::write(client.path("b"), "B").unwrap();
    let (a, b) = (client.inode("a"), client.inode("b"));
    rename(&client, (ROOT_INODE, "a"), (directory, "c"), 0).unwrap();
    assert_eq!(client.attributes(a).unwrap().size, 1);
    assert_eq!(client.lookup(directory, "c").unwrap().inode, a);
    assert_eq!(
        rename(
            &client,
            (directory, "c"),
            (ROOT_INODE, "b"),
            libc::RENAME_NOREPLACE
        ),
        Err(Errno::EEXIST)
    );
    rename(
        &client,
        (directory, "c"),
        (ROOT_INODE, "b"),
        libc::RENAME_EXCHANGE,
    )
    .unwrap();
    assert_eq!(client.lookup(directory, "c").unwrap().inode, b);
    assert_eq!(client.inode("b"), a);
    assert_eq!(
        rename(
            &client,
            (ROOT_INODE, "b"),
            (ROOT_INODE, "x"),
            libc::RENAME_WHITEOUT
        ),
        Err(Errno::EINVAL)
    );
    let record = RenameRequest {
        new_directory: directory,
    };
    let parts: [&[u8]; 3] = [record.as_bytes(), &z("b"), &z("c")];
    client.call(Opcode::Rename, ROOT_INODE, &parts).unwrap();
    // The replaced file has no name left but is still known.
    assert_eq!(client.attributes(b).unwrap().links, 0);
    assert_eq!(client.attributes(a).unwrap().links, 1);
}

#[test]
fn removing_follows_the_kernels_rules() {
    let client = Client::new();
    let directory = make_directory(&client, ROOT_INODE, "d").unwrap().inode;
    std::fs::write(client.path("d/f"), "").unwrap();
    assert_eq!(
        client.call(Opcode::RemoveDirectory, ROOT_INODE, &[&z("d")]),
        Err(Errno::ENOTEMPTY)
    );
    assert_eq!(
        client.call(Opcode::Unlink, ROOT_INODE, &[&z("d")]),
        Err(Errno::EISDIR)
    );
    assert_eq!(
        client.call(Opcode::RemoveDirectory, directory, &[&z("f")]),
        Err(Errno::ENOTDIR)
    );
    client.call(Opcode::Unlink, directory, &[&z("f")]).unwrap();
    client
        .call(Opcode::RemoveDirectory, ROOT_INODE, &[&z("d")])
        .unwrap();
    assert_eq!(
        client.call(Opcode::Unlink, ROOT_INODE, &[&z("d")]),
        Err(Errno::ENOENT)
    );
    // The removed directory stays usable, since it may be a process's working directory.
    assert_eq!(client.attributes(directory).unwrap().links, 0);
    assert_eq!(client.lookup(directory, "f").unwrap_err(), Errno::ENOENT);
}

#[test]
fn create_opens_an_existing_file() {
    let client = Client::new();
    std::fs::write(client.path("f"), "kept").unwrap();
    let (entry, open) = client.create(ROOT_INODE, "f", 0o644, 0).unwrap();
    assert_eq!(client.read(entry.inode, open.handle, 0, 10).unwrap(), b"kept");
    assert_eq!(client.inode("f"), entry.inode);
    // `ESTALE` makes the node's kernel follow the symlink and retry.
    std::os::unix::fs::symlink("elsewhere", client.path("l")).unwrap();
    assert_eq!(
        client.create(ROOT_INODE, "l", 0o644, 0).unwrap_err(),
        Errno::ESTALE
    );
    assert!(!client.path("elsewhere").exists());
    std::fs::create_dir(client.path("d")).unwrap();
    assert_eq!(
        client.create(ROOT_INODE, "d", 0o644, 0).unwrap_err(),
        Errno::EISDIR
    );
}

#[test]
fn root_serves_others_with_their_own_rights() {
    let mut client = Client::new();
    if client.uid != 0 {
        afield_runner::skip("needs root");
    }
    std::fs::write(client.path("secret"), "x").unwrap();
    let open_to_all = std::fs::Permissions::from_mode(0o755);
    std::fs::set_permissions(&client.home.0, open_to_all).unwrap();
    let only_root = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(client.path("secret"), only_root).unwrap();
    (client.uid, client.gid) = (4321, 8765);
    let inode = client.inode("secret");
    assert_eq!(client.open(inode, libc::O_RDONLY).unwrap_err(), Errno::EACCES);
    assert_eq!(
        client.create(ROOT_INODE, "mine", 0o644, 0).unwrap_err(),
        Errno::EACCES
    );
    std::fs::set_permissions(&client.home.0, std::fs::Permissions::from_mode(0o777)).unwrap();
    let (entry, _) = client.create(ROOT_INODE, "mine", 0o644, 0).unwrap();
    assert_eq!((entry.attributes.uid, entry.attributes.gid), (4321, 8765));
    (client.uid, client.gid) = (0, 0);
    let (entry, _) = client.create(ROOT_INODE, "roots", 0o644, 0).unwrap();
    assert_eq!((entry.attributes.uid, entry.attributes.gid), (0, 0));
    client.open(inode, libc::O_RDONLY).unwrap();
}

/// A successful creation must not report `ENOENT` when another process immediately removes the entry.
#[test]
fn create_succeeds_despite_concurrent_removal() {
    let client = Client::new();
    let path = client.path("flag");
    let done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(std::sync::atomic::Ordering::Relaxed) {
                let _ = std::fs::remove_file(&path);
                let _ = std::fs::remove_dir(&path);
            }
        });
        let directory = MakeDirectoryRequest {
            mode: 0o755,
            umask: 0,
        };
        let made: Vec<_> = (0..4000)
            .map(|turn| match turn % 2 {
                0 => client.ask::<EntryReply>(Opcode::SymbolicLink, ROOT_INODE, &[&z("flag"), &z("x")]),
                _ => client.ask(
                    Opcode::MakeDirectory,
                    ROOT_INODE,
                    &[directory.as_bytes(), &z("flag")],
                ),
            })
            .collect();
        done.store(true, std::sync::atomic::Ordering::Relaxed);
        for (turn, result) in made.into_iter().enumerate() {
            let kind = if turn % 2 == 0 {
                libc::S_IFLNK
            } else {
                libc::S_IFDIR
            };
            match result {
                Ok(entry) => assert_eq!(entry.attributes.mode & libc::S_IFMT, kind),
                Err(errno) => assert_eq!(errno, Errno::EEXIST, "{turn}"),
            }
        }
    });
}
