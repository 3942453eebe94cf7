//! Process identity: how a guest sees itself and others, and how it appears at home.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};

use afield_e2e::{Account, Arena, Case, Mode, Place, Process, cases, mask, modes, script, write_files};

/// Shell prelude for testing how tools at home, such as `lsof`, see a guest's files. It starts a Python guest
/// with pid `$S`, and defines these functions:
///
/// `run LINE` makes the guest execute a line of Python.
///
/// `settled` waits until home's view of the guest's open files is current. That view lags by about a second.
///
/// `shows FILE` waits until `fuser` reports the file as open. `hides FILE` waits for the opposite.
///
/// `listed` prints the guest's descriptors. It omits the prelude's own (197 and up) and those that exist only
/// on the node.
const HELD: &str = script!("identity/held.sh");

fn held(script: &str) -> Case {
    Case::home_bash(&format!("{HELD}\n{script}"))
        .tools(&["fuser", "lsof", "python3"])
        .mask(mask::numbers)
}

/// Shell prelude that starts a sleeping child with pid `$S`. It checks `wchan`, because a guest is also in
/// state `S` while it waits for its libraries and locale files.
const CHILD: &str = "sleep 100 & S=$!; until grep -qs nanosleep /proc/$S/wchan; do sleep 0.01; done; ";

/// Script that races a read of a child's `/proc/PID/stat` with the child's `execve`. The child holds a
/// close-on-exec descriptor inherited from home, so the new program cannot start until the close has reached
/// home.
const CLOSED_BY_EXECUTING: &str = concat!(
    write_files!("identity/", "closed_by_executing.py"),
    "printf text > file; $AF python3 closed_by_executing.py 3<> file"
);

/// Script that opens entries of `/proc/self` with `O_NOFOLLOW` and prints the file mode or error for each.
const OPENED_WITHOUT_LINKS: &str = script!("identity/opened_without_links.sh");

const LINKS_TO_DESCRIPTORS: &str = script!("identity/links_to_descriptors.sh");

/// A script in which guests change process groups, POSIX sessions and resource limits. The node may cache
/// these attributes, so the guests query them twice after each change.
const CHANGED_BY_GUESTS: &str = r#"import os, pty, resource
def opened(path):
    try: os.close(os.open(path, os.O_RDWR)); return "opened"
    except OSError as error: return error.strerror
def show(who):
    for _ in range(2):
        limit = resource.getrlimit(resource.RLIMIT_NPROC)[0]
        state = os.getpgrp() == os.getpid(), os.getpgid(0) == parent, os.getsid(0) == os.getpid(), opened("/dev/tty"), limit
    print(who, *state, flush=True)
def child(work):
    pid = os.fork()
    if not pid:
        work()
        os._exit(0)
    return pid
parent, before, after = os.getpgrp(), os.pipe(), os.pipe()
def moved():
    show("child"); os.write(before[1], b"x"); os.read(after[0], 1); show("child in a group of its own")
def leader():
    show("another"); os.setsid(); show("leader")
    os.open(os.ttyname(pty.openpty()[1]), os.O_RDWR); show("leader with a terminal")
    os.waitpid(child(lambda: show("its child")), 0)
show("first")
pid = child(moved); os.read(before[0], 1); os.setpgid(pid, 0)
resource.prlimit(pid, resource.RLIMIT_NPROC, (4000, 4000)); os.write(after[1], b"x"); os.waitpid(pid, 0)
os.waitpid(child(leader), 0)
resource.setrlimit(resource.RLIMIT_NPROC, (3000, 4000)); show("with a limit")
os.waitpid(child(lambda: show("the last")), 0)
"#;

/// Script that checks that a guest sees changes to process attributes cached on the node. At home, another
/// process sets one of the guest's resource limits, and a guest's parent exits.
const CHANGED_BY_HOME: &str = concat!(
    write_files!("identity/", "orphan.py"),
    r#"run 'import resource'
see() { run 'print(resource.getrlimit(resource.RLIMIT_NPROC), os.getppid() == int(open("parent").read()), flush=True)'; }
echo $$ > parent; see; see; prlimit --pid $S --nproc=3500:4000; see; prlimit --pid $S --nproc=3400; see
cat out; end parent
sh -c 'echo $$ > parent; $AF python3 orphan.py > said & until [ -e seen ]; do sleep 0.02; done'
: > gone; await test -e done; cat said; rm -f orphan.py parent seen gone done said
"#
);

cases! {
    names [everywhere]: Case::guest(script!("identity/names.sh"));
    own_entry [everywhere]: Case::guest(script!("identity/own_entry.sh")).mask(mask::numbers);
    entry_of_a_child: Case::guest(&format!("{CHILD} {}", script!("identity/entry_of_a_child.sh"))).mask(mask::numbers);
    /// Opening entries of `/proc/self` with `O_NOFOLLOW` works as it does natively.
    opened_without_links: Case::guest(OPENED_WITHOUT_LINKS).tools(&["python3"]);
    pieces: Case::guest(script!("identity/pieces.sh")).mask(mask::numbers);
    mounts [everywhere]: Case::guest(script!("identity/mounts.sh"));
    limits: Case::guest(&format!("{CHILD} {}", script!("identity/limits.sh")))
        .tools(&["prlimit"])
        .mask(mask::numbers)
        .stderr("prlimit: failed");
    priorities: Case::guest(script!("identity/priorities.sh")).tools(&["renice", "ionice", "chrt"]);
    changed_by_guests:
        Case::guest(&format!("cat > show.py <<'END'\n{CHANGED_BY_GUESTS}END\npython3 show.py; rm show.py"))
        .tools(&["python3"]);
    changed_by_home: held(CHANGED_BY_HOME).tools(&["prlimit"]);
    tools [long]: Case::guest(&format!("{CHILD} {}", script!("identity/tools.sh"))).tools(&["ps", "pgrep", "pidof"]);
}

cases! {
    links_to_descriptors [everywhere]: Case::home_bash(LINKS_TO_DESCRIPTORS).tools(&["python3"]);
    /// Rust's standard library asks for the birth time in every `lstat`.
    birth_times_in_proc: Case::guest("cd /proc && stat -c '%n %F %w' self thread-self self/cwd self/exe self/fd self/fd/0 self/maps");
    closed_by_executing: Case::home(CLOSED_BY_EXECUTING).tools(&["python3"]);
    processors: Case::guest(script!("identity/processors.sh"));
    /// `ps`, `pgrep` and `pidof` at home show a guest as its program. The deputy wakes up for the calls that
    /// the program makes as it starts, so the test waits until `ps` finds it asleep. The deputy's exit gate
    /// counts as a thread, so the flag `l` is ignored.
    seen_from_home: Case::home_bash(script!("identity/seen_from_home.sh")).tools(&["ps", "pgrep", "pidof"]);
    /// A name written to `/proc/PID/comm` becomes visible at home.
    named: Case::home_bash(script!("identity/named.sh"));
    /// When a guest overwrites its `argv`, `/proc/PID/cmdline` at home shows the change within a second or
    /// two.
    renamed: Case::home_bash(script!("identity/renamed.sh")).tools(&["perl"]);
    held_files: held(script!("identity/held_files.sh"));
    held_objects: held(script!("identity/held_objects.sh"));
    /// A guest keeps receiving epoll events for a socket after its deputy moves that socket to another
    /// descriptor number.
    held_and_polled: held(script!("identity/held_and_polled.sh"));
    /// `lsof` at home lists a guest's open files, even unlinked ones, until the guest closes them. A closed
    /// file may stay listed briefly, but the other effects of closing it, such as EOF on a FIFO, are not
    /// delayed.
    held_no_longer: held(script!("identity/held_no_longer.sh"));
    held_by_children: held(script!("identity/held_by_children.sh"));
    held_much: held(script!("identity/held_much.sh"));
    /// `fuser -k` kills exactly the guests that have the file open.
    held_and_ended: held(script!("identity/held_and_ended.sh"));
    held_and_killed: held(script!("identity/held_and_killed.sh"));
}

modes! {
    owners [everywhere];
}

/// A guest sees the real owners of files, whichever ids the node can map. Also checks that each mode gives the
/// node the account that it promises.
fn owners(mode: Mode) {
    // Only root can create the files of other users.
    let mut arena = Arena::with_node(mode);
    arena.prepare("touch zero high; chmod 666 high; mkfifo go");
    chown(arena.work().join("zero"), Some(0), Some(0)).unwrap();
    chown(arena.work().join("high"), Some(5), Some(70000)).unwrap();

    let script = "exec 2>&1; id; echo z > high; cat high; : > own; stat -c %n:%u:%g:%U:%G zero own . /etc/passwd; \
        chown $(id -u) own && echo mine; chown 0 own; chgrp 5 own; rm own";
    let native = arena.output(script);
    let mut job = arena.start(&arena.afield_script(&format!("{script}; echo end; read x < go")));
    job.until_output("end\n");

    let guest = arena
        .watch()
        .all()
        .into_iter()
        .find(Process::is_guest)
        .expect("the shell waits");
    let map = fs::read_to_string(format!("/proc/{}/uid_map", guest.pid)).unwrap();
    assert_eq!(map.lines().count() > 1, mode.account == Account::User, "{map}");
    let on_node = fs::metadata(format!("/proc/{}", guest.pid)).unwrap().uid();
    let at_home = fs::metadata(arena.work()).unwrap().uid();
    assert_eq!(
        on_node == at_home,
        mode.place == Place::Embedded && !mode.is_root()
    );

    arena.prepare("echo > go");
    let outcome = job.wait();
    outcome.expect_exit(0);
    assert_eq!(outcome.output(), native + "end\n");
    arena.expect_clean();
}
