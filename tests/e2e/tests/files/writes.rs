//! File writes: their results, when they become visible, and where their errors are reported.

use afield_e2e::{Case, cases, rounds, script};

cases! {
    /// A running executable cannot be opened for writing, or truncated with `O_RDONLY | O_TRUNC`.
    busy_program: Case::guest(script!("writes/busy_program.sh")).tools(&["python3"]);
    /// Guests write, lock and execute files at the same time, and each step depends on the release before it.
    at_the_same_time: Case::guest(script!("writes/at_the_same_time.sh")).tools(&["flock"]).seconds(60);
    writing: Case::program("writing");
    /// Applies every kind of modification to one file at random.
    changed_at_random: Case::program("exercise").arguments(&["1", rounds("500", "50000")]).seconds(600);
    changed_at_random_again: Case::program("exercise").arguments(&["2", rounds("500", "50000")]).seconds(600);
    /// Once a process has been notified, by any means, that a guest wrote to a file, it sees the written
    /// data.
    told: Case::home_bash(script!("writes/told.sh"));
    /// Small buffered writes reach home even if the guest never makes another system call.
    small_pieces: Case::home_bash(script!("writes/small_pieces.sh")).tools(&["python3"]);
    /// A guest's `copy_file_range` behaves as it does natively on descriptors inherited from home.
    copied_between_inherited: Case::home_bash(script!("writes/copied_between_inherited.sh"))
        .tools(&["python3"])
        .stderr("5000 8893");
    /// A process at home and a guest take turns appending to one file.
    appended_by_both: Case::home_bash(script!("writes/appended_by_both.sh"));
    truncated_by_home: Case::home_bash(script!("writes/truncated_by_home.sh"));
    /// A guest reads back its own writes and home's later changes, through existing and new descriptors.
    read_again: Case::home_bash(READ_AGAIN).tools(&["python3"]).seconds(60);
    /// A guest tries to create files and other directory entries under uncached names. Some of those names
    /// already exist at home.
    making: Case::home(script!("writes/making.sh")).with_program("making").seconds(60);
    /// Attributes that a guest sets on a file it is writing are visible to itself and at home.
    said_of_files: Case::home_bash(SET_ATTRIBUTES).tools(&["python3"]).seconds(60);
    /// A guest's writes are complete when its exit is observed, however it exits.
    ended: Case::home(script!("writes/ended.sh")).stderr("Killed");
}

cases! {
    /// A file system is shrunk while a guest writes a file on it. One of the guest's system calls must report
    /// the lack of space, and the file holds the data that fit.
    disk_fills_up: Case::home_bash(script!("writes/disk_fills_up.sh")).with_program("outgrown").tools(&["unshare"]);
    /// After a read-only remount, opening a file for writing fails until the file system is writable again.
    read_only: Case::home_bash(script!("writes/read_only.sh")).tools(&["unshare"]);
}

/// Script in which a guest sets modes, times and owners on files while writing them. Both the guest and home
/// check the results. The guest ignores a file's atime once home has read the file, because its cached value
/// may then be stale.
const SET_ATTRIBUTES: &str = script!("writes/set_attributes.sh");

/// A guest makes scattered writes to new small files, and rereads them after each change by itself or by
/// home.
const READ_AGAIN: &str = script!("writes/read_again.sh");

/// Builds a case in which home must see a guest's writes to a mapped file.
///
/// After writing, the guest notifies a shell at home, which immediately reads the file. `way` selects how the
/// guest sends the notification, and `hears` is the shell command that waits for it.
fn mapped_write_case(way: &str, hears: &str) -> Case {
    let script = format!(
        r#"head -c 8200 /dev/zero > mapped
: > log
mkfifo to
got=0
trap 'got=1' USR1
$AF "$BIN"/storing {way} $$ < to > out &
exec 4> to
for n in 11111 2222222 333 44444 55; do
    echo $n >&4
    {hears}
    od -An -c -N 8 mapped
    od -An -c -j 4096 -N 8 mapped
    tail -c 8 mapped
    stat -c %s mapped
done
exec 4>&-
wait $!
echo $?
md5sum < mapped
rm -f to out log flag"#
    );
    Case::home_bash(&script).with_program("storing")
}

cases! {
    mapped: Case::program("mapped");
    store_published_by_output:
        mapped_write_case("output", "until [ -e out ] && [ $(wc -l < out) -gt $((i + 0)) ]; do :; done; i=$((i + 1))");
}

cases! {
    store_published_by_file: mapped_write_case("file", "until [ $(grep -c told log) -gt $((i + 0)) ]; do :; done; i=$((i + 1))");
    store_published_by_name: mapped_write_case("name", "until [ -L flag ]; do :; done; rm flag");
    store_published_by_signal: mapped_write_case("signal", "until [ $got = 1 ]; do sleep 0.01; done; got=0");
    store_published_by_msync: mapped_write_case("msync", "until [ $(wc -l < log) -gt $((i + 0)) ]; do :; done; i=$((i + 1))");
    store_published_by_munmap: mapped_write_case("munmap", "until [ $(wc -l < log) -gt $((i + 0)) ]; do :; done; i=$((i + 1))");
    /// Home sees everything that a guest stores into a mapped file, even if the dirty data exceeds the
    /// write-behind limit.
    much_is_stored: Case::home_bash(script!("writes/much_is_stored.sh")).with_program("storing_much");
    /// Six guests store at the same time, each between home's bytes of the same pages. Other guests, which map nothing, tell home.
    many_mappings: Case::home_bash(script!("writes/many_mappings.sh")).tools(&["python3"]);
    /// `cp` and `tar` skip what `SEEK_DATA` calls a hole.
    stores_are_not_holes: Case::guest("python3 -S stores_are_not_holes.py")
        .file("stores_are_not_holes.py", script!("writes/stores_are_not_holes.py"))
        .tools(&["python3"]);
    /// A store that restores the bytes of a punched hole is a change.
    stores_after_a_punch: Case::home("$AF python3 -S stores_after_a_punch.py; tr -d x < punched | wc -c")
        .file("stores_after_a_punch.py", script!("writes/stores_after_a_punch.py"))
        .tools(&["python3", "fallocate"]);
    /// A file keeps its size when its descriptor is passed to a process at home.
    mapped_after_passing: Case::home("echo contents > passed; python3 -S with_socket.py $AF python3 -S mapped_after_passing.py")
        .file("with_socket.py", script!("writes/with_socket.py"))
        .file("mapped_after_passing.py", script!("writes/mapped_after_passing.py"))
        .tools(&["python3"]);
    /// A process that hides itself from debuggers keeps its sockets, and the offset of its output.
    not_dumpable: Case::home("{ $AF python3 -S not_dumpable.py; echo last; } > out; cat out")
        .file("not_dumpable.py", script!("writes/not_dumpable.py"))
        .tools(&["python3"])
        .comes_home();
    /// SQLite in WAL mode, which uses a mapped index file and locks.
    mapped_database: Case::guest(script!("writes/mapped_database.sh")).tools(&["sqlite3"]);
    linked_by_mapping: Case::guest(script!("writes/linked_by_mapping.sh")).tools(&["cc"]);
    executable_replaced: Case::guest(script!("writes/executable_replaced.sh"));
}
