//! Tests home against a node that sends forged process state during a migration.

use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;

use afield_image::{Image, StoppedProcess};
use afield_link::frame::Kind;
use afield_link::migration::{MovedGuest, Refusal};
use afield_link::sharing::Sharers;
use afield_link::wire::{Descriptor, Inherited};
use afield_linux::Pid;

use super::Scene;

/// Returns whether home accepts a guest's state from a mock node during a migration.
///
/// The test runs `afield move PID home`, and the node sends `image` as the checkpoint and `file` as an open
/// descriptor. The state counts as accepted if home creates the process and requests its memory. The
/// migration then fails anyway, because the node sends malformed memory.
fn arrives(scene: &mut Scene, image: &Image, file: Inherited) -> bool {
    let (node, mut is_created) = (&mut scene.node, false);
    let mut spawn = node.spawn.clone().unwrap();
    spawn.program.clear();
    spawn.descriptors = vec![Descriptor {
        number: 3,
        object: file,
    }];
    let mapped = image.files.iter().map(|file| Inherited::Path {
        path: file.path.clone(),
        flags: 0,
        offset: 0,
    });
    let guest = MovedGuest {
        spawn,
        closed_on_execve: Vec::new(),
        mapped: mapped.collect(),
        ties: Vec::new(),
        sharers: Vec::new(),
        locked: Vec::new(),
        sigchld_disposition: (false, 0),
        death_signal: false,
        image: image.encode().unwrap(),
    };
    let mover = scene
        .arena
        .start(&scene.arena.afield(&["move", &node.pid.to_string(), "home"]));
    let mut has_departed = false;
    loop {
        let (name, mut call) = node.next_call();
        macro_rules! answer {
            ($value:expr) => {
                call.answer::<_, String>().unwrap().send(&$value).unwrap()
            };
        }
        match name {
            "sharers" => answer!(Sharers {
                pids: vec![Pid::new(node.pid)],
                ..Default::default()
            }),
            "precopy" => answer!(Err::<(MovedGuest, u64), _>(Refusal::new("not supported"))),
            "depart" => {
                has_departed = true;
                answer!(Ok::<_, Refusal>(guest.clone()));
            }
            "pages" if is_created => answer!(Ok::<u32, String>(0)),
            "pages" => {
                is_created = true;
                node.writer
                    .write_frame(Kind::Memory, node.pid.into(), &[&[0xff; 64]])
                    .unwrap();
                answer!(Ok::<u32, String>(64));
            }
            "stay" if has_departed => break,
            _ => {}
        }
    }
    let message = mover.wait().message();
    eprintln!("{message}");
    assert!(message.starts_with("afield: "));
    is_created
}

#[test]
fn a_forged_process_gets_no_file_outside_the_grant() {
    let mut scene = Scene::new(true);
    let stopped = StoppedProcess::stop(Pid::from_raw(scene.bystander.pid())).unwrap();
    let mut image = stopped.image().unwrap();
    stopped.release();
    image.threads[0].id = Pid::new(scene.node.pid);
    let (before, base) = (scene.outside(), scene.base.clone());
    let bytes = |path: &str| base.join(path).into_os_string().into_vec();
    let by_path = |path, flags: i32| Inherited::Path {
        path: bytes(path),
        flags: flags as u32,
        offset: 0,
    };
    let by_inode = |node, path, flags: i32| Inherited::File {
        node,
        path: bytes(path),
        inode: base.join(path).metadata().unwrap().ino(),
        flags: flags as u32,
        offset: 0,
    };
    let public = scene.inode("home/shared/file").unwrap();
    for (file, is_granted) in [
        (by_path("home/shared/file", libc::O_RDONLY), true),
        (by_inode(public, "home/shared/file", libc::O_RDONLY), true),
        (by_path("home/shared/file", libc::O_RDWR), false),
        (by_path("work/link/file", libc::O_RDONLY), false),
        (by_inode(public, "home/shared/file", libc::O_RDWR), false),
        (by_inode(0, "home/private/file", libc::O_RDONLY), false),
    ] {
        assert_eq!(arrives(&mut scene, &image, file.clone()), is_granted, "{file:?}");
    }
    image.files.last_mut().unwrap().path = bytes("home/private/file");
    assert!(!arrives(
        &mut scene,
        &image,
        by_path("home/shared/file", libc::O_RDONLY)
    ));
    assert_eq!(scene.outside(), before);
    assert!(!scene.has_received_secret());
    scene
        .node
        .home
        .exit(Pid::new(scene.node.pid), 0, Default::default())
        .unwrap();
    scene.finish(0);
}
