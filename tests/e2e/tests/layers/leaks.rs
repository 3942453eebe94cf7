//! Checks that home's file server does not reveal hidden files in data that it sends to a node unrequested.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use afield_abi::fuse::{EntryReply, Opcode, ROOT_INODE, ReplyHeader, RequestHeader};
use afield_e2e::{Arena, Mode};
use afield_file_service::coherence::Coherence;
use afield_file_service::files::FileService;
use afield_link::piggyback::PiggybackFrames;
use afield_view::{Access, Guard, Rules, View};
use zerocopy::{FromBytes, IntoBytes};

/// Returns the inode ID of a path relative to inode `start`, or 0 if it is not found.
fn look_up(service: &FileService, start: u64, path: &Path) -> u64 {
    path.iter().filter(|name| *name != "/").fold(start, |node, name| {
        let header = RequestHeader {
            length: (size_of::<RequestHeader>() + name.len() + 1) as u32,
            opcode: Opcode::Lookup as u32,
            inode: node,
            ..RequestHeader::default()
        };
        let mut reply = Vec::new();
        service.handle(&[header.as_bytes(), name.as_bytes(), b"\0"].concat(), &mut reply);
        EntryReply::read_from_prefix(&reply[size_of::<ReplyHeader>()..]).map_or(0, |(entry, _)| entry.inode)
    })
}

#[test]
fn invalidations_and_old_inodes_reveal_no_hidden_names() {
    let arena = Arena::new(Mode::EMBEDDED);
    let work = arena.work();
    fs::create_dir_all(work.join("moved/below/deep")).unwrap();
    let mut rules = Rules::everywhere(Access::Write);
    rules.hide(&work.join("secret"));
    let guard = Arc::new(Guard::new(
        View {
            rules: vec![rules],
            ..View::default()
        },
        |_, _| {},
    ));
    let (coherence, chain) = (Coherence::start().unwrap(), afield_layers::chain(&guard).unwrap());
    let service = FileService::new(Path::new("/"), Some(&coherence), chain, Default::default()).unwrap();
    let below = look_up(&service, ROOT_INODE, &work.join("moved/below"));
    assert_ne!(look_up(&service, below, Path::new("deep")), 0);

    fs::create_dir(work.join("secret")).unwrap();
    fs::rename(work.join("moved"), work.join("secret/moved")).unwrap();
    fs::write(work.join("public"), "").unwrap();

    let mut frames = PiggybackFrames::default();
    service
        .cache
        .coherence()
        .unwrap()
        .piggyback()
        .piggyback(None, &mut frames);
    let changes = String::from_utf8_lossy(&frames.changes);
    assert!(
        changes.contains("public") && !changes.contains("secret"),
        "{changes:?}"
    );
    for name in ["deep", ".."] {
        assert_eq!(look_up(&service, below, Path::new(name)), 0, "{name}");
    }
}
