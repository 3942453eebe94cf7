//! File cache coherence: a process that learns of a change, by any means, must see it.

use afield_e2e::{Case, cases, script, write_files};

/// Setup script that creates test files and two shell scripts, `guest` and `home`.
///
/// `home` defines `say`, which sends a command to `guest` through a FIFO and waits for it to finish. `say
/// look` makes `guest` inspect the files twice, so that the second pass hits the node's cache.
const GUEST: &str = script!("coherence/guest.sh");

/// Script that creates the test programs `compare` and `opener.py`.
///
/// `compare` compares mapped files with `repe cmpsb` on x86-64, which needs pages of two files at once.
/// `opener.py` keeps opening those files and the `compare` executable.
const COMPARE: &str = concat!(
    write_files!("coherence/", "compare.c", "opener.py"),
    r"cc -o compare compare.c; head -c 1M /dev/zero | tr '\0' x > a; cp a b; cp a c; cp a d"
);

/// Creates two Python scripts that compare a guest's view of file attributes with home's. One runs as a
/// guest, and modifies and stats files on command. The other runs at home, sends the commands and reports any
/// differences.
const AFTER: &str = script!("coherence/after.sh");

/// Two guests and home take turns rewriting a file in various ways, each first checking the previous write.
const IN_TURN: &str = script!("coherence/in_turn.sh");

/// Creates two Python scripts. One runs as a guest and reads a large file sequentially with a cold page
/// cache. The other runs at home, modifies the file between or during those reads, and checks what the guest
/// read.
const THROUGH: &str = script!("coherence/through.sh");

/// Script that tests `getcwd` in a guest and its child. They print their working directory each time the
/// script renames or removes a directory.
const WHERE: &str = script!("coherence/where.sh");

/// Builds a case in which home applies `changes` (separated by `;;`) to files that the guest has cached.
fn home_changes(changes: &str) -> Case {
    let steps: String = changes
        .split(";;")
        .map(|change| format!("{}; say look; ", change.trim()))
        .collect();
    Case::home(&format!(
        "($AF bash guest > out) & . ./home; {steps} say look; echo end >&3; wait; cat out; rm -rf out d moved"
    ))
    .setup(GUEST)
}

cases! {
    contents:
        home_changes(script!("coherence/contents.steps"));
    names:
        home_changes(script!("coherence/names.steps"));
    attributes:
        home_changes(script!("coherence/attributes.steps"))
        .mask(without_directory_sizes);
    rights: Case::home(script!("coherence/rights.sh")).setup(GUEST).mask(without_directory_sizes);
    /// A guest's `test -w` on a directory reflects `chmod` and `chattr +i` at home. This could fail because
    /// the node caches the result, and `chattr` raises no change notification. Only root can run the `chattr`
    /// part.
    no_longer_written: Case::home(script!("coherence/no_longer_written.sh"));
    /// A directory's access checks are cached after its names have changed, and must still follow its mode.
    access_after_names [unprivileged]: Case::home(script!("coherence/access_after_names.sh"));
    own_rights [unprivileged]: Case::guest(script!("coherence/own_rights.sh"))
        .setup(GUEST)
        .mask(without_directory_sizes)
        .stderr("Permission denied");
    /// ACLs, extended attributes, link targets and birth times are prefetched for a whole directory and
    /// invalidated on change.
    listed: Case::home_bash(script!("coherence/listed.sh")).tools(&["getfacl", "getfattr"]).seconds(60);
    /// The node's cached results for access checks and for missing extended attributes stay correct when home
    /// changes the files. The guest makes each query twice, so that the second hits the cache.
    answers:
        home_changes(script!("coherence/answers.steps"))
        .tools(&["setfattr"]);
    replaced_while_open:
        home_changes(script!("coherence/replaced_while_open.steps"));
    deleted_and_linked:
        home_changes(script!("coherence/deleted_and_linked.steps"));
    locked_files: Case::home(script!("coherence/locked_files.sh")).seconds(120);
    // The trap only sets a flag, because a shell loses a signal that arrives during that signal's trap.
    ordered_by_signal: Case::home(script!("coherence/ordered_by_signal.sh")).setup(GUEST);
    ordered_by_child_exit: Case::guest(script!("coherence/ordered_by_child_exit.sh")).setup(GUEST);
    ordered_by_socket: Case::home(script!("coherence/ordered_by_socket.sh"));
    guest_changes: Case::home(script!("coherence/guest_changes.sh"));
    modes_of_opening: Case::guest(script!("coherence/modes_of_opening.sh"));
    /// After each of its own changes and reads, a guest sees the same attributes as home.
    attributes_after_changes: Case::home("python3 h.py; rm -rf w __pycache__")
        .setup(AFTER)
        .tools(&["python3"])
        .seconds(60)
        .stderr("onetwothree");
    /// A guest creates, renames and removes files in `/tmp`, a sticky directory owned by another user.
    in_a_directory_of_others: Case::guest(script!("coherence/in_a_directory_of_others.sh"));
    written_in_turn: Case::home("python3 -B h.py; rm F").setup(IN_TURN).tools(&["python3"]).seconds(60);
    working_directories:
        home_changes(script!("coherence/working_directories.steps"));
    /// `getcwd` stays correct while home and guests rename and remove the directory and its ancestors.
    where_it_works: Case::home_bash(WHERE).tools(&["python3"]).seconds(60);
    /// Sequential reads of a large file see home's changes.
    read_through [long]: Case::home("python3 h.py; rm F old").setup(THROUGH).tools(&["python3"]).seconds(100);
    /// A guest sees a file's new size and contents once notified by the writer. The writer runs at home and
    /// keeps working on the file meanwhile.
    lengths:
        Case::home("for way in kept opened end mapped; do $BIN/lengths home $AF $BIN/lengths read $way; rm file; done")
        .with_program("lengths")
        .seconds(100);
    /// A guest and a process at home see each other's file changes as soon as the writer notifies the reader.
    /// This holds for every kind of change, even if more changes to the same files follow immediately.
    overtaken: Case::home("python3 overtaken.py; ls")
        .file("overtaken.py", OVERTAKEN)
        .tools(&["python3"])
        .seconds(100);
    said_over_tcp: Case::home("python3 said.py; rm large")
        .file("said.py", SAID_OVER_TCP)
        .tools(&["python3"])
        .seconds(100);
    database: shared_database("delete");
    /// Home and guests write to one SQLite database in WAL mode, whose index is a shared file mapping.
    database_with_shared_memory: shared_database("wal");
    a_reader_sees_whole_commits: Case::home("cat > reader.py; python3 reader.py && rm base*")
        .stdin(script!("coherence/wal_reader.py"))
        .tools(&["python3"])
        .seconds(120);
    /// A guest makes progress while a process at home keeps opening the guest's mapped files. Each open may
    /// precede a write, so the node drops the file's cached pages. That could starve the guest, which needs
    /// pages of several files in memory at once.
    opened_all_the_time: Case::home(script!("coherence/opened_all_the_time.sh"))
        .setup(COMPARE)
        .tools(&["cc", "python3"])
        .seconds(60);
}

/// The same cases for a job that owns its working directory.
mod owned {
    use super::*;

    fn own(case: Case) -> Case {
        // After a stall, a change would get the time of its arrival, or collide with an earlier one at home.
        case.env("AFIELD_OWN", ".").lengthen_timers("late-changes")
    }

    cases! {
        contents: own(home_changes(script!("coherence/contents.steps")));
        names: own(home_changes(script!("coherence/names.steps")));
        attributes: own(home_changes(script!("coherence/attributes.steps"))).mask(without_directory_sizes);
        replaced_while_open: own(home_changes(script!("coherence/replaced_while_open.steps")));
        deleted_and_linked: own(home_changes(script!("coherence/deleted_and_linked.steps")));
        locked_files: own(Case::home(script!("coherence/locked_files.sh"))).seconds(120);
        guest_changes: own(Case::home(script!("coherence/guest_changes.sh")));
        modes_of_opening: own(Case::guest(script!("coherence/modes_of_opening.sh")));
        own_rights [unprivileged]: own(Case::guest(script!("coherence/own_rights.sh")))
            .setup(GUEST)
            .mask(without_directory_sizes)
            .stderr("Permission denied");
        attributes_after_changes: own(Case::home("python3 h.py; rm -rf w __pycache__"))
            .setup(AFTER)
            .tools(&["python3"])
            .seconds(60)
            .stderr("onetwothree");
        written_in_turn: own(Case::home("python3 -B h.py; rm F")).setup(IN_TURN).tools(&["python3"]).seconds(60);
        where_it_works: own(Case::home_bash(WHERE)).tools(&["python3"]).seconds(60);
        overtaken: own(Case::home("python3 overtaken.py; ls")).file("overtaken.py", OVERTAKEN).tools(&["python3"]).seconds(100);
        database: own(shared_database("delete"));
        database_with_shared_memory: own(shared_database("wal"));
    }
}

/// A program that tests cache coherence under concurrent access to the same files. One process changes a file
/// and notifies another, which must then see the change.
const OVERTAKEN: &str = include_str!("../../programs/overtaken.py");
const SAID_OVER_TCP: &str = include_str!("../../programs/said_over_tcp.py");
const DATABASE: &str = include_str!("../../programs/database.py");

/// Builds a case in which home and guests write to one database concurrently.
fn shared_database(journal: &str) -> Case {
    Case::home(&format!("python3 database.py {journal}; rm database"))
        .file("database.py", DATABASE)
        .tools(&["python3"])
        .seconds(100)
}

/// Masks directory sizes, which depend on the file system.
fn without_directory_sizes(bytes: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(bytes);
    let lines = text.lines().map(|line| match line.split_once(" directory ") {
        Some((name, rest)) => format!(
            "{name} directory {}\n",
            rest.split_once(' ').map_or("", |rest| rest.1)
        ),
        None => format!("{line}\n"),
    });
    lines.collect::<String>().into_bytes()
}
