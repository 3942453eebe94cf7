//! Home's work for a node's cache neither disturbs nor misleads other processes.

use std::fs::{self, File};
use std::os::fd::AsFd;

use afield_e2e::{Arena, Case, Mode, cases, script};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

cases! {
    a_watcher_sees_only_real_names: Case::home_bash(script!("bystanders/watcher.sh"))
        .tools(&["inotifywait", "python3"]);
    a_nonblocking_reader_never_fails: Case::home("python3 reader.py $AF")
        .file("reader.py", script!("bystanders/reader.py"))
        .tools(&["python3"]);
}

/// ramfs has leases before Linux 7.0, and nothing is to be said then.
#[test]
fn a_file_system_without_leases_is_named() {
    let mut arena = Arena::new(Mode::TCP);
    arena.start_node();
    arena.prepare("mkdir ram");
    let ram = arena.work().join("ram");
    mount("none", &ram, "ramfs", MountFlags::empty(), c"mode=777").unwrap();
    fs::write(ram.join("probe"), "").unwrap();
    let has_leases =
        afield_linux::lease::has_writers(File::open(ram.join("probe")).unwrap().as_fd()).is_some();

    let job = format!(
        "echo text > file; afield run --on {} cat file",
        arena.node_address()
    );
    for command in ["afield doctor", &job, "afield doctor"] {
        let said = arena.output(&format!("cd ram; {command} 2>&1 || :"));
        assert_eq!(said.contains("has no leases"), !has_leases, "{command}: {said}");
    }
    unmount(&ram, UnmountFlags::DETACH).unwrap();
    arena.expect_clean();
}
