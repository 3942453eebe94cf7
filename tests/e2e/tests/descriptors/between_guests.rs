//! Shared memory, FIFOs and connections that only the guests of one node use. They must behave as they do natively,
//! also once another machine is involved.

use std::time::Duration;

use afield_e2e::{Arena, Case, Mode, cases, check_with, modes, script};

cases! {
    memory_operations: with_memory(Case::guest("python3 memory.py operations"));
    memory_stored_at_home: with_memory(Case::home("AFIELD_FILES_SHORTCUTS_OFF=retained-files $AF python3 memory.py operations"));
    memory_exhausted [long]: with_memory(Case::home(script!("between_guests/full.sh"))).tools(&["unshare"]);
    memory_passed_to_a_guest [long]: passing("$AF", "descriptor");
    memory_passed_home: passing("", "descriptor");
    memory_opened_at_home: passing("", "name");
    memory_in_a_checkpoint [remote]: with_memory(Case::home(script!("between_guests/restored.sh")));
}

modes! {
    fifo [remote]: |mode| channels("fifo", mode);
    socket [remote]: |mode| channels("socket", mode);
    ipv4 [remote]: |mode| connections("127.0.0.1 127.0.0.1", mode);
    ipv6 [remote]: |mode| connections("::1 ::1", mode);
    ipv4_mapped [long_remote]: |mode| connections("::ffff:127.0.0.1 127.0.0.1", mode);
    channels_moved [remote]: |mode| on_two_nodes(&moved_stream(), mode);
    memory_passed_to_another_node [remote]: |mode| on_two_nodes(&passing(ON_NODE2, "descriptor"), mode);
    memory_opened_on_another_node [long_remote]: |mode| on_two_nodes(&passing(ON_NODE2, "name"), mode);
    memory_moved [remote]: |mode| on_two_nodes(&with_memory(Case::home(script!("between_guests/moved.sh"))), mode);
}

/// The command prefix for the second node, which is empty in the native run.
const ON_NODE2: &str = "${AF:+$BIN/afield run --on node2 --}";

fn with_script(case: Case, name: &str, text: &str) -> Case {
    case.file(name, text)
        .setup("mkfifo meet")
        .tools(&["python3"])
        .seconds(120)
}

fn with_memory(case: Case) -> Case {
    with_script(case, "memory.py", script!("between_guests/memory.py"))
}

/// Builds a case in which a guest shares memory with a process that has the command prefix `taker`.
fn passing(taker: &str, way: &str) -> Case {
    with_memory(Case::home(&format!(
        "{taker} python3 memory.py take {way} > taken & $AF python3 memory.py give {way} && wait $! && cat taken"
    )))
}

fn moved_stream() -> Case {
    let case = Case::home(script!("between_guests/stream_moved.sh"));
    with_script(case, "stream.py", script!("between_guests/stream.py"))
}

fn on_two_nodes(case: &Case, mode: Mode) {
    check_with(
        "two_nodes",
        case,
        mode,
        |arena| arena.start_more_nodes(1),
        |_| Vec::new(),
    );
}

fn connections(addresses: &str, mode: Mode) {
    let case = Case::guest(&format!("python3 -S tcp.py {addresses}"));
    delayed(
        "tcp",
        &with_script(case, "tcp.py", script!("between_guests/tcp.py")),
        mode,
    );
}

fn channels(kind: &str, mode: Mode) {
    let case = Case::guest(&format!("python3 -S channels.py {kind}"));
    let case = with_script(case, "channels.py", script!("between_guests/channels.py"));
    delayed(kind, &case, mode);
}

/// The delay lets each call overtake home's reaction to the previous one.
fn delayed(kind: &str, case: &Case, mode: Mode) {
    let delay = |arena: &mut Arena| arena.start_delay(Duration::from_micros(500));
    check_with(kind, case, mode, delay, |_| Vec::new());
}
