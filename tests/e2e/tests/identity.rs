//! Process identity: how a guest sees itself and others, and how it appears at home.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};

use afield_e2e::{Account, Arena, Case, Mode, Place, Process, cases, mask, modes};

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
const HELD: &str = r#"exec 2> /dev/null; echo text > f; mkdir d marks; mkfifo cmd; : > out
cat > server.py <<'END'
import os, socket, subprocess, sys, time
def mark(number):
    mark = os.open("marks/%d" % number, os.O_CREAT)
    os.dup2(mark, 198)
    os.close(mark)
home = os.open(".", os.O_PATH)
os.dup2(home, 197)
os.close(home)
for line in sys.stdin:
    exec(line)
    print("done", flush=True)
END
$AF python3 server.py < cmd > out & S=$!
exec 7> cmd; N=0
run() { echo "$1" >&7; N=$((N + 1)); for i in $(seq 400); do [ "$(grep -c done out)" -ge $N ] && return; sleep 0.05; done; echo "never done: $1"; }
open_of() { fuser "$1" 2> /dev/null | tr -s ' ' '\n' | grep -qx "$2"; }
shows() { for i in $(seq 200); do open_of "$1" ${2:-$S} && return; sleep 0.1; done; echo "$1 never shown"; }
hides() { for i in $(seq 200); do open_of "$1" ${2:-$S} || return; sleep 0.1; done; echo "$1 ever shown"; }
# Home may also show the mark's temporary descriptor, if it was open when the node took its sample.
is_marked() { [ "$(find /proc/$S/fd -lname "*/marks/$((N - 1))" -printf %f)" = 198 ]; }
settled() { run "os.fchdir(197); mark($N)"; for i in $(seq 200); do is_marked && return; sleep 0.1; done; echo "never settled"; }
seen() { open_of $1 $S && echo "$1: seen" || echo "$1: not seen"; }
listed() { lsof -nP -p ${1:-$S} -a -d 0-196 -F ftn | grep -v '^p' | sed 's|/pts/.*|/pts/N|' | tr '\n' ' ' | sed 's/ f/\nf/g' | sed 's/ *$//' | grep -v -e a_inode -e npipe; }
end() { exec 7>&-; wait $S; echo $?; rm -rf f d marks cmd out server.py "$@"; }
"#;

fn held(script: &str) -> Case {
    Case::home_bash(&format!("{HELD}{script}"))
        .tools(&["fuser", "lsof", "python3"])
        .mask(mask::numbers)
}

/// Shell prelude that starts a sleeping child with pid `$S`. It checks `wchan`, because a guest is also in
/// state `S` while it waits for its libraries and locale files.
const CHILD: &str = "sleep 100 & S=$!; until grep -qs nanosleep /proc/$S/wchan; do sleep 0.01; done; ";

/// Script that races a read of a child's `/proc/PID/stat` with the child's `execve`. The child holds a
/// close-on-exec descriptor inherited from home, so the new program cannot start until the close has reached
/// home.
const CLOSED_BY_EXECUTING: &str = r#"printf text > file; $AF python3 -c '
import mmap, os
os.set_inheritable(3, False)
memory = mmap.mmap(3, 4)
ended = set()
for round in range(40):
    child = os.fork()
    if not child:
        os.execvp("true", ["true"])
    with open(f"/proc/{child}/stat") as stat:
        stat.read()
    ended.add(os.waitpid(child, 0)[1])
print(ended, memory[:])' 3<> file"#;

/// Script that opens entries of `/proc/self` with `O_NOFOLLOW` and prints the file mode or error for each.
const OPENED_WITHOUT_LINKS: &str = r#"python3 -c '
import os, stat, errno
def at(path, flags=0, **how):
    try: fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | flags, **how)
    except OSError as error: return errno.errorcode[error.errno]
    kind = stat.filemode(os.fstat(fd).st_mode); os.close(fd)
    return kind
own = os.open("/proc/self", os.O_RDONLY)
for name in "fd", "fdinfo", "task", "maps", "stat", "exe", "cwd", "root", "nosuch":
    print(name, at("/proc/self/" + name), at(name, os.O_DIRECTORY, dir_fd=own), at(f"/proc/{os.getpid()}/{name}/."), at("/proc/self/" + name, os.O_PATH))
print(sorted(os.listdir("/proc/self/fd")))
'; find /proc/self/fd/0 /proc/self/task -maxdepth 2 -name comm | wc -l; find /proc/self/fd -name 0"#;

const LINKS_TO_DESCRIPTORS: &str = r#"echo text > file; ln -s /proc/self/fd/5 link; ln -s /proc/self/fd fds; ln -s nothing broken; $AF python3 -c '
import os, threading
here = os.getcwd()
own = os.getpid()
def show(path, **how):
    try:
        target = os.readlink(path, **how)
    except OSError as error:
        target = error.strerror
    print(path.replace(str(own), "PID"), "->", target.replace(here, "HERE").replace(str(own), "PID"))
def everywhere():
    for number in 5, 6, 7, 8, 9, 77:
        for directory in "/proc/self/fd", "/proc/thread-self/fd", f"/proc/{own}/fd", f"/proc/self/task/{own}/fd", "/dev/fd", "fds":
            show(f"{directory}/{number}")
    for path in "/dev/stdin", "/dev/fd", "link", "fds", "broken", "file", "none", "/proc/self/fd", "/proc/self/fd/5/", "/proc/self/fd/8/file":
        show(path)
os.dup2(os.open("file", os.O_RDWR), 5)
os.dup2(os.open("/dev/null", os.O_RDONLY), 6)
os.dup2(os.open("/proc/self/status", os.O_RDONLY), 7)
os.dup2(os.open("/usr", os.O_PATH), 8)
os.dup2(os.memfd_create("memory"), 9)
everywhere()
thread = threading.Thread(target=everywhere)
thread.start()
thread.join()
descriptors = os.open("/proc/self/fd", os.O_RDONLY)
show("5", dir_fd=descriptors)
show("77", dir_fd=descriptors)
show("self/fd/6", dir_fd=os.open("/proc", os.O_PATH))
os.chdir("/proc/self")
show("fd/5")
os.chdir("fd")
show("5")
show("./8")
show("../fd/8")
os.chdir("/")
os.fchdir(descriptors)
show("5")
if not os.fork():
    show("5")
    os._exit(0)
os.wait()
os.chdir(here)
os.unlink("file")
everywhere()
reader, writer = os.pipe()
print(os.readlink(f"/proc/self/fd/{reader}") == os.readlink(f"/dev/fd/{writer}") == f"pipe:[{os.fstat(reader).st_ino}]")
'; rm -f link fds broken"#;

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
const CHANGED_BY_HOME: &str = r#"run 'import resource'
see() { run 'print(resource.getrlimit(resource.RLIMIT_NPROC), os.getppid() == int(open("parent").read()), flush=True)'; }
echo $$ > parent; see; see; prlimit --pid $S --nproc=3500:4000; see; prlimit --pid $S --nproc=3400; see
cat out; end parent
cat > orphan.py <<'END'
import os, time
def see(): print(os.getppid() == int(open("parent").read()), flush=True)
see(); see(); open("seen", "w").close()
while not os.path.exists("gone"): time.sleep(0.01)
see(); open("done", "w").close()
END
sh -c 'echo $$ > parent; $AF python3 orphan.py > said & until [ -e seen ]; do sleep 0.02; done'
: > gone; until [ -e done ]; do sleep 0.02; done; cat said; rm -f orphan.py parent seen gone done said
"#;

cases! {
    names [everywhere]: Case::guest("uname -a; hostname; cat /proc/sys/kernel/hostname /proc/sys/kernel/osrelease /proc/version; id; id -G; groups; whoami; tty; umask");
    own_entry [everywhere]: Case::guest("cd /usr/bin; cat /proc/$$/comm; tr '\\0' ' ' < /proc/$$/cmdline; readlink /proc/$$/exe /proc/$$/cwd /proc/$$/root /proc/self /proc/self/exe; cut -d' ' -f1,3 /proc/self/stat; cut -d' ' -f2,4-8,19,20,38 /proc/$$/stat; \
        read p rest < /proc/self/stat; echo $((p == $$)); grep -E '^(Name|Umask|Tgid|Pid|PPid|TracerPid|Uid|Gid|Groups|Threads|CapEff|NoNewPrivs|Seccomp):' /proc/$$/status; grep -E '^(State|SigP|SigB|SigI|SigC|Cap|Threads|NoNew|Seccomp:)' /proc/self/status").mask(mask::numbers);
    entry_of_a_child: Case::guest(&format!("{CHILD} cd /; ls /proc/$S; tr '\\0' ' ' < /proc/$S/cmdline; readlink /proc/$S/exe /proc/$S/cwd /proc/$S/root /proc/$S/fd/0 /proc/$S/fd/1; tr '\\0' '\\n' < /proc/$S/environ | grep ^PATH; \
        cut -d' ' -f2-8,19,20,38 /proc/$S/stat; grep -E '^(Name|State|Tgid|Pid|PPid|TracerPid|Uid|Gid|Groups|Threads|SigPnd|SigBlk|SigIgn|SigCgt|CapEff|NoNewPrivs|Seccomp):' /proc/$S/status; \
        tr -s ' ' < /proc/$S/maps | cut -d' ' -f6- | sort -u; cat /proc/$S/wchan /proc/$S/limits; ls /proc/$S/task | wc -l; stat -c '%F %a %U' /proc/$S /proc/$S/fd /proc/$S/maps /proc/$S/exe; stat -Lc '%F %a' /proc/$S/fd /proc/$S/maps /proc/$S/exe; kill $S; wait")).mask(mask::numbers);
    /// Opening entries of `/proc/self` with `O_NOFOLLOW` works as it does natively.
    opened_without_links: Case::guest(OPENED_WITHOUT_LINKS).tools(&["python3"]);
    pieces: Case::guest("cat /proc/self/stat | wc -w; dd if=/proc/$$/stat bs=7 2>/dev/null | cut -d' ' -f1,2,4-8; tail -c 5 /proc/$$/status | wc -c; cat /proc/$$/status | wc -l; dd if=/proc/$$/status bs=1 2>/dev/null | head -n 2").mask(mask::numbers);
    mounts [everywhere]: Case::guest("cat /proc/mounts | sort; cut -d' ' -f3- /proc/self/mountinfo | sort; df -P . | tail -n 1 | cut -d' ' -f1; cat /proc/self/cgroup; head -n 1 /proc/net/route; cat /proc/self/uid_map /proc/self/gid_map /proc/self/setgroups");
    limits: Case::guest(&format!("{CHILD} prlimit -p $S --nofile=100:200; prlimit -p $S --nofile --noheadings; grep open /proc/$S/limits; prlimit -p $$ --core=0; ulimit -c; ulimit -n 50; sh -c 'ulimit -n'; prlimit -p 1 --nofile --noheadings > /dev/null; echo $?; prlimit -p $S --nofile=300; echo $?; kill $S; wait")).tools(&["prlimit"]).mask(mask::numbers).stderr("prlimit: failed");
    priorities: Case::guest("nice; nice -n 5 nice; nice -n 5 sh -c 'nice; nice -n 3 cut -d\" \" -f18,19 /proc/self/stat; renice -n 9 $$ > /dev/null; nice; cut -d\" \" -f18,19 /proc/self/stat'; (sleep 100 & renice -n 4 $! > /dev/null; cut -d' ' -f18,19 /proc/$!/stat; kill $!); renice -n -5 $$ > /dev/null 2>&1; echo $?; nice; ionice; ionice -c 3 ionice; chrt -b 0 chrt -p 0 | cut -d\"'\" -f2").tools(&["renice", "ionice", "chrt"]);
    changed_by_guests: Case::guest(&format!("cat > show.py <<'END'\n{CHANGED_BY_GUESTS}END\npython3 show.py; rm show.py")).tools(&["python3"]);
    changed_by_home: held(CHANGED_BY_HOME).tools(&["prlimit"]);
    tools: Case::guest(&format!("{CHILD} ps -o comm,args,nice,stat,tty,user -p $S; ps -o comm,args -p $$; pgrep -x sleep | grep -cx $S; pidof sleep | tr ' ' '\\n' | grep -cx $S; pgrep -P $$ -x sleep | wc -l; ps -o ppid= -p $S | grep -c $$; kill $S; wait")).tools(&["ps", "pgrep", "pidof"]);
}

cases! {
    links_to_descriptors [everywhere]: Case::home_bash(LINKS_TO_DESCRIPTORS).tools(&["python3"]);
    closed_by_executing: Case::home(CLOSED_BY_EXECUTING).tools(&["python3"]);
    processors: Case::guest("nproc; getconf _NPROCESSORS_ONLN; grep -c ^processor /proc/cpuinfo; taskset -c 0 nproc; taskset -p $$ | cut -d: -f2; ls -d /sys/devices/system/cpu/cpu[0-9]*");
    /// `ps`, `pgrep` and `pidof` at home show a guest as its program. The deputy wakes up for the calls that
    /// the program makes as it starts, so the test waits until `ps` finds it asleep. The deputy's exit gate
    /// counts as a thread, so the flag `l` is ignored.
    seen_from_home: Case::home_bash("$AF sleep 100 < /dev/null & S=$!; until [ \"$(cut -d' ' -f2,3 /proc/$S/stat)\" = '(sleep) S' ]; do sleep 0.01; done; while shown=$(ps -o comm,args,stat,nice -p $S); [[ $shown = *' '[RD]* ]]; do sleep 0.01; done; echo \"${shown/ Sl / S  }\"; pgrep -x sleep | grep -cx $S; pidof sleep | tr ' ' '\\n' | grep -cx $S; pkill -x -P $$ sleep; wait; echo $?").tools(&["ps", "pgrep", "pidof"]);
    /// A name written to `/proc/PID/comm` becomes visible at home.
    named: Case::home_bash("mkfifo p; $AF bash -c 'echo another > /proc/$$/comm; cat /proc/$$/comm; echo ready; exec 3<>p; read <&3' > out & S=$!; until grep -qs ready out; do sleep 0.01; done; for i in $(seq 100); do grep -qx another /proc/$S/comm && echo renamed && break; sleep 0.1; done; echo > p; wait $S; echo $?; cat out; rm p");
    /// When a guest overwrites its `argv`, `/proc/PID/cmdline` at home shows the change within a second or
    /// two.
    renamed: Case::home_bash("$AF perl -e '$| = 1; $0 = \"another name\"; print \"ready\\n\"; sleep 100' > out & S=$!; until grep -qs ready out; do sleep 0.01; done; cat /proc/$S/comm; for i in $(seq 100); do [ \"$(tr -d '\\0' < /proc/$S/cmdline)\" = 'another name' ] && echo renamed && break; sleep 0.1; done; kill $S; wait $S; echo $?").tools(&["perl"]);
    held_files: held("run 'a = open(\"f\"); os.open(\"d\", os.O_RDONLY); w = open(\"w\", \"w\"); n = open(\"/dev/null\"); os.dup2(a.fileno(), 20); os.dup2(1, 21); os.dup2(0, 22); os.open(\"f\", os.O_PATH)'; settled; listed; seen f; seen d; seen w; lsof -t f | grep -cx $S; \
        run 'os.chdir(\"d\")'; fuser d | tr -s ' ' '\\n' | grep -cx $S; lsof -a -p $S -d cwd -F n | grep ^n; run 'os.close(20); a.close(); w.close(); os.dup2(1, 20)'; settled; listed; seen w; end w");
    held_objects: held("run 's = socket.create_server((\"127.0.0.1\", 0)); c = socket.create_connection(s.getsockname()); p, _ = s.accept(); u = socket.socket(socket.AF_UNIX); u.bind(\"u\"); u.listen(); t, v = os.openpty(); os.dup2(p.fileno(), 30); w = open(\"w\", \"w\")'; settled; listed; P=$(lsof -nP -p $S -a -d 3 -F n | sed -n 's/^n127.*://p'); fuser $P/tcp | tr -s ' ' '\\n' | grep -cx $S; \
        run 's.close(); a = open(\"f\"); w.close(); q, r = c.detach(), p.detach(); os.dup2(q, 40); os.dup2(r, q); os.dup2(40, r); os.close(40)'; settled; listed; run 'c, p = socket.socket(fileno=r), socket.socket(fileno=q); c.send(b\"x\"); print(os.read(30, 9)); p.close(); c.shutdown(socket.SHUT_WR); print(os.read(30, 9)); os.close(30); print(c.recv(9))'; settled; listed; cat out; end w u");
    /// A guest keeps receiving epoll events for a socket after its deputy moves that socket to another
    /// descriptor number.
    held_and_polled: held("run 'import select, threading; a = open(\"f\"); s = socket.create_server((\"127.0.0.1\", 0)); a.close(); b = open(\"d/x\", \"w\"); e = select.epoll(); e.register(s, select.EPOLLIN); l = select.epoll(); l.register(s, select.EPOLLIN | select.EPOLLET); print(e.poll(0), l.poll(0)); x = socket.create_server((\"127.0.0.1\", 0)); os.dup2(x.fileno(), 60); os.close(x.detach()); e.register(60, select.EPOLLIN)'; settled; listed; \
        run 'c = socket.create_connection(s.getsockname()); print(len(e.poll(9)), len(l.poll(9))); p, _ = s.accept(); print(e.poll(0)); e.register(p, select.EPOLLIN); os.dup2(p.fileno(), 50); e.register(50, select.EPOLLIN); os.close(p.detach())'; settled; listed; run 'threading.Timer(0.2, lambda: c.send(b\"x\")).start(); print(e.poll(9), os.read(50, 1), e.poll(0)); y = socket.socket(fileno=60); k = socket.create_connection(y.getsockname()); print(e.poll(9)); y.accept()[0].close(); print(k.recv(1))'; settled; listed; cat out; end");
    /// `lsof` at home lists a guest's open files, even unlinked ones, until the guest closes them. A closed
    /// file may stay listed briefly, but the other effects of closing it, such as EOF on a FIFO, are not
    /// delayed.
    held_no_longer: held("run 'a = open(\"f\"); g = open(\"g\", \"w\")'; settled; seen f; seen g; rm g; lsof -nP -p $S -a -d 4 -F n | grep ^n; run 'a.close()'; settled; seen f; run 'b = open(\"f\")'; settled; seen f; run 'b.close(); g.close()'; settled; seen f; listed; \
        mkfifo q; { cat q; echo ended; } > ended & W=$!; run 'o = os.open(\"q\", os.O_WRONLY); w = open(\"w\", \"w\"); os.dup2(o, 33)'; settled; listed; run 'os.write(o, b\"word\"); os.close(33); os.close(o)'; wait $W; cat ended; \
        run 'x = os.open(\"x\", os.O_WRONLY | os.O_CREAT, 0o755); os.write(x, b\"#!/bin/sh\\necho executed\\n\")'; settled; seen x; run 'os.close(x)'; ./x; end q w x ended");
    held_by_children: held("run 'a = open(\"f\"); i, o = os.pipe(); os.dup2(i, 180); os.dup2(o, 181); pid = os.fork() or (os.read(180, 1), a.close(), os.read(180, 1), os._exit(3)); open(\"pid\", \"w\").write(str(pid))'; C=$(cat pid); settled; seen f; shows f $C; listed $C | grep REG; run 'a.close()'; settled; seen f; shows f $C; run 'os.write(o, b\"x\")'; hides f $C; run 'os.write(o, b\"x\"); print(os.waitstatus_to_exitcode(os.wait()[1]))'; \
        run 'a = open(\"f\"); b = open(\"w\", \"w\"); os.set_inheritable(b.fileno(), True); k = subprocess.Popen([\"sleep\", \"100\"], close_fds=False); open(\"pid\", \"w\").write(str(k.pid))'; C=$(cat pid); shows w $C; hides f $C; listed $C | grep REG; run 'k.kill(); k.wait()'; cat out; end pid w");
    held_much: held("run 'import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (12000, resource.getrlimit(resource.RLIMIT_NOFILE)[1])); m = [open(\"f\") for _ in range(10000)]'; settled; seen f; run 'print(len(m), m[9999].read()); s = socket.create_server((\"127.0.0.1\", 0)); print(socket.create_connection(s.getsockname()).getsockname()[0]); del m; s.close()'; settled; seen f; listed; cat out; end");
    /// `fuser -k` kills exactly the guests that have the file open.
    held_and_ended: held("$AF sleep 1000 & T=$!; $AF true; run 'a = open(\"f\")'; settled; fuser -k f 2> /dev/null | tr -s ' ' '\\n' | grep -c .; wait $S; echo $?; kill -0 $T && kill $T; wait $T; echo $?; hides f; end");
    held_and_killed: held("run 'a = open(\"f\")'; settled; fuser f | tr -s ' ' '\\n' | grep -x $S | xargs kill -KILL; wait $S; echo $?; hides f; end");
}

modes! {
    owners [everywhere];
}

/// A guest sees the real owners of files, whichever ids the node can map. Also checks that each mode gives the
/// node the account that it promises.
fn owners(mode: Mode) {
    // Only root can create the files of other users.
    if !Mode::TCP_ROOT.is_wanted("owners") {
        return;
    }
    let mut arena = Arena::new(mode);
    arena.start_node();
    arena.prepare("touch zero high; chmod 666 high; mkfifo go");
    chown(arena.work().join("zero"), Some(0), Some(0)).unwrap();
    chown(arena.work().join("high"), Some(5), Some(70000)).unwrap();

    let script = "exec 2>&1; id; echo z > high; cat high; : > own; stat -c %n:%u:%g:%U:%G zero own . /etc/passwd; \
        chown $(id -u) own && echo mine; chown 0 own; chgrp 5 own; rm own";
    let native = crate::limits::output(&arena, script);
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
