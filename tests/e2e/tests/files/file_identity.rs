//! Tests that a file's name, its descriptors and the paths through `/proc/self/fd` all mean the same file.

use afield_e2e::{Case, cases, script};

const SAME_FILE: &str = include_str!("../../programs/same_file.sh");
const REOPENED: &str = include_str!("../../programs/reopened.py");

/// Files on an overlay of two file systems have a device number that belongs to no mount, like those of a
/// btrfs subvolume.
const ON_OVERLAY: &str = "set -e; mkdir lower top merged; mount -t tmpfs none top; mkdir top/upper top/work
mount -t overlay -o lowerdir=lower,upperdir=top/upper,workdir=top/work,xino=off none merged
cd merged; bash ../same_file; eval $STOP_AGENT";

cases! {
    same_file [everywhere]: Case::home_bash(SAME_FILE);
    same_file_without_a_mount [root]:
        Case::home_bash(&format!("cat > same_file; unshare -m bash -c '{ON_OVERLAY}'"))
        .stdin(SAME_FILE)
        .tools(&["unshare"]);
    terminal_name [everywhere]: Case::home_bash(r#"script -qec '[ "$(tty)" = "$($AF tty)" ]' /dev/null"#).tools(&["script"]);
    descriptor_paths [everywhere]:
        Case::home_bash("mkfifo inherited-fifo; $AF $BIN/descriptor_paths <> inherited 3<> inherited-fifo")
        .with_program("descriptor_paths");
    reopened_file_moves_home [everywhere]: Case::home("cat > source; TARGETS=home python3 source $AF")
        .stdin(REOPENED)
        .tools(&["python3"])
        .comes_home();
    reopened_file_moves_on [remote]: Case::home("cat > source; TARGETS='embedded node home' python3 source $AF")
        .stdin(REOPENED)
        .tools(&["python3"])
        .comes_home();
    followed_file_moves_home [every_account]: Case::home_bash(script!("file_identity/followed_file.sh")).comes_home();
    shared_offset [everywhere]: Case::home_bash(include_str!("../../programs/shared_offset.sh")).tools(&["perl"]).comes_home();
    pipe_of_a_process_at_home:
        Case::home_bash(r#"{ pipe=/proc/$BASHPID/fd/1; $AF sh -c "echo text > $pipe" > /dev/null; echo $?; } | cat"#);
    acls_in_an_archive: Case::guest(script!("file_identity/acls_in_an_archive.sh")).tools(&["tar", "setfacl"]);
}
