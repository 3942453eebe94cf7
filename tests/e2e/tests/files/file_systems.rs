//! The boundaries between home's file systems, as guests see them.

use afield_e2e::{Arena, Case, Mode, cases, script};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

/// Creates scripts in which a guest inspects mounts made at home: nested mounts, bind mounts of directories
/// and files, and a read-only mount.
const MOUNTS: &str = script!("file_systems/mounts.sh");

/// Sets up a script that mounts and unmounts file systems at home while a guest is running.
const CHANGES: &str = r#"
cat > change <<'END'
mkdir t; cd t; mkdir m n o; mkfifo to from
mount -t tmpfs one m; echo 1 > m/one; mount -t tmpfs other o
$AF bash ../look < to > from & exec 3>to 4<from
look() { echo look >&3; while read x <&4 && [ "$x" != . ]; do echo "$x"; done; }
look
$AF bash ../job
for i in $(seq 1200); do umount m 2> no && break; sleep 0.05; done; cat no; rm no; echo under > m/under
look
$AF bash ../job
mount -t tmpfs two m; echo 2 > m/two; mount -t tmpfs three n; mkdir n/in; mount -t tmpfs four n/in
$AF bash ../job
umount -l m; mount -t tmpfs five m; echo 5 > m/five
$AF bash ../job
exec 3>&- 4<&-; wait
eval $STOP_AGENT
umount -R m n o; cd ..; rm -r t
END
cat > names <<'END'
ls m n o
END
cat > look <<'END'
while read x; do bash ../names; echo .; done
END
cat > job <<'END'
bash ../names
for p in m n n/in o; do [ -d $p ] && echo $p $([ $(stat -c %d .) = $(stat -c %d $p) ] && echo home || stat -c %i $p); done
[ $(stat -c %d m) = $(stat -c %d n) ] && echo same; [ $(stat -c %d m) = $(stat -c %d o) ] && echo same
END"#;

/// Runs `caching.sh` with an agent from which the variable `mask` hides a kernel feature.
fn caching(mask: &str) -> Case {
    Case::home_bash(&format!(
        "export {mask}=1\n{}",
        script!("file_systems/caching.sh")
    ))
}

cases! {
    numbers: Case::guest(script!("file_systems/numbers.sh"));
    caching_with_inotify: caching("AFIELD_TEST_NO_FANOTIFY");
    caching_without_target_fid: caching("AFIELD_TEST_NO_TARGET_FID");
}

/// Creates a script that tests the node's cache coherence outside home's root file system. A guest and a
/// process at home take turns changing files in `/dev/shm`.
const ELSEWHERE: &str = script!("file_systems/elsewhere.sh");

/// Creates a script that mounts a hung file system at home. A job must not block as long as it never accesses
/// that file system.
const SILENT: &str = script!("file_systems/silent.sh");

cases! {
    silent: Case::home_bash("[ $(id -u) = 0 ] || r=-Ur; unshare $r -m bash hang; echo $?")
        .setup(SILENT)
        .with_program("silent")
        .tools(&["unshare"]);
    elsewhere: Case::home_bash("bash elsewhere").setup(ELSEWHERE).tools(&["python3"]);
    mounts: Case::home_bash("[ $(id -u) = 0 ] || r=-Ur; unshare $r -m bash make; echo $?")
        .setup(MOUNTS)
        .tools(&["unshare", "tar", "python3"])
        .stderr("Invalid cross-device link");
    changes: Case::home_bash("[ $(id -u) = 0 ] || r=-Ur; unshare $r -m bash change; echo $?")
        .setup(CHANGES)
        .tools(&["unshare"])
        .seconds(120);
}

/// A node without subordinate ids corrects owners by inode number, and each tmpfs counts those from 1.
#[test]
fn equal_inode_numbers_keep_their_owners() {
    let mut arena = Arena::new(Mode::TCP_NO_SUBIDS);
    let points = ["roots", "mine"].map(|name| arena.work().join(name));
    for point in &points {
        std::fs::create_dir(point).unwrap();
        mount("test", point, "tmpfs", MountFlags::empty(), c"mode=1777").unwrap();
    }
    for name in ["a", "b"] {
        std::fs::write(points[0].join(name), "").unwrap();
    }
    arena.prepare("touch mine/a mine/b");
    arena.start_node();
    if !arena
        .output(&format!(
            "afield run --on {} stat -c %d roots mine | uniq | wc -l",
            arena.node_address()
        ))
        .starts_with('2')
    {
        afield_runner::skip("this kernel shows all of home's file systems as one");
    }

    let list = "stat -c '%n %i %u:%g' roots/a mine/a mine/b roots/b roots/a mine/a mine/b roots/b";
    for option in ["", "--contain"] {
        let run = format!("afield run --on {} {option} {list}", arena.node_address());
        assert_eq!(arena.output(&run), arena.output(list), "{option}");
    }

    for point in &points {
        unmount(point, UnmountFlags::DETACH).unwrap();
    }
    arena.expect_clean();
}
