//! Offsets and signals of open files. `generated` covers the calls that one process makes without waiting.

use afield_e2e::{Case, cases, script};

fn moved_splice(route: &str) -> Case {
    Case::home_bash(&format!("route={route}\n{}", script!("open_files/splicing.sh")))
        .with_program("open_files")
}

cases! {
    copy_after_header: Case::home_bash("seq 50000 > in; { $AF bash -c 'read line; cat > rest'; wc -c; } < in");
    offset_after_short_copy: Case::home("seq 9999 > in; { $AF $BIN/open_files limit; wc -c; } < in").with_program("open_files");
    offset_after_short_copy_and_close:
        Case::home("seq 9999 > in; for how in close exit range-close range-exit full-close; do { $AF $BIN/open_files short $how || exit; wc -c; } < in; done")
            .with_program("open_files");
    seek_below_own_filter:
        Case::home("seq 999 > in; for how in seccomp prctl early; do { $AF $BIN/open_files filter $how || exit; wc -c; } < in; done")
            .with_program("open_files");
    readers_of_a_pipe_take_turns [remote]: Case::home_bash(script!("open_files/turns.sh")).with_program("open_files");
    no_data_of_a_pipe_is_read_twice [remote]: Case::home_bash(script!("open_files/second_reader.sh")).with_program("open_files");
    seek_in_redirected_output:
        Case::home("{ echo first; $AF sh -c 'echo x | dd bs=1 seek=3 status=none >&2' 2>&1 > /dev/null; echo last; } > out");
    mapping_of_reopened_file: Case::home("seq 9 > in; $AF $BIN/open_files map < in && cat in").with_program("open_files");
    signal_to_group: Case::program("open_files").arguments(&["owner"]);
    pidfd_information: Case::program("open_files").arguments(&["information"]);
    seek_by_waiting_receiver:
        Case::home("seq 9 > in; { $AF $BIN/open_files receiver; cat; } < in").with_program("open_files");
    moved_files_are_cached [remote]: Case::home_bash(script!("open_files/moved.sh")).with_program("moved_files").tools(&["python3"]);
    a_full_private_pipe_moves [remote]: moved_splice("buffered");
    splice_still_works_after_a_move [remote]: moved_splice("direct").comes_home();
    /// The pipe goes home with its reader, after the program has found that `splice` works on it.
    splice_still_works_after_its_reader_moves [remote]:
        Case::home_bash(script!("open_files/reader_moves.sh")).with_program("open_files").comes_home();
    /// The lock must outlast the command.
    lock_on_inherited_directory:
        Case::home("mkdir d; exec 9< d; $AF flock 9 && ! flock -n d true").comes_home();
    /// No other process has the directory open.
    inherited_directory_stays_locked: Case::home("mkdir d; flock -F d $AF sh -c '! flock -n d true' && flock -n d true");
    inherited_directory_comes_home_locked:
        Case::home("mkdir d; echo x | flock -F d $AF $BIN/open_files locked").with_program("open_files").comes_home();
    /// The input ends only after the reader has got its first line.
    waiting_splice_lets_the_reader_read:
        Case::home("mkfifo seen; { echo one; cat seen; } | $AF sh -c '$BIN/open_files copy | { read a; echo $a > seen; cat; }'")
            .with_program("open_files");
}
