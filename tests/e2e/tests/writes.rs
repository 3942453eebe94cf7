//! File writes: their results, when they become visible, and where their errors are reported.

use afield_e2e::{Case, cases, rounds};

cases! {
    /// A running executable cannot be opened for writing, or truncated with `O_RDONLY | O_TRUNC`.
    busy_program: Case::guest("cp /bin/sleep prog; ./prog 1000 & python3 -c 'import os, time\nwhile os.readlink(f\"/proc/{os.sys.argv[1]}/exe\") != os.path.realpath(\"prog\"): time.sleep(0.01)\nfor flags in os.O_RDONLY | os.O_TRUNC, os.O_WRONLY, os.O_RDWR | os.O_TRUNC:\n    try: print(os.open(\"prog\", flags))\n    except OSError as error: print(error)' $!; cmp prog /bin/sleep && echo whole; kill $!; wait; python3 -c 'import os; os.open(\"prog\", os.O_RDONLY | os.O_TRUNC)'; wc -c < prog").tools(&["python3"]);
    writing: Case::program("writing");
    /// Applies every kind of modification to one file at random.
    changed_at_random: Case::program("exercise").arguments(&["1", rounds("500", "50000")]).seconds(600);
    changed_at_random_again: Case::program("exercise").arguments(&["2", rounds("500", "50000")]).seconds(600);
    /// Once a process has been notified, by any means, that a guest wrote to a file, it sees the written
    /// data.
    told: Case::home_bash("mkfifo to from; $AF sh -c 'exec 3>f; while read n; do head -c $n /dev/zero >&3; echo done; done' < to > from & exec 4>to 5<from; for n in 1 5000 100000 3000000 7 70000; do echo $n >&4; read x <&5; stat -c %s f; done; exec 4>&-; wait $!; echo $?; md5sum < f");
    /// Small buffered writes reach home even if the guest never makes another system call.
    small_pieces: Case::home_bash("$AF python3 -c 'import os\nfor flags in 0, os.O_APPEND:\n    fd = os.open(\"f\", os.O_WRONLY | os.O_CREAT | flags)\n    for i in range(1000): os.write(fd, b\"%05d\" % i)\nwhile True: pass' & until [ \"$(stat -c %s f 2> /dev/null)\" = 10000 ]; do sleep 0.01; done; kill $!; wait $!; echo $?; md5sum < f").tools(&["python3"]);
    /// A guest's `copy_file_range` behaves as it does natively on descriptors inherited from home.
    copied_between_inherited: Case::home_bash("seq 3000 > f; $AF python3 -c 'import os, sys\nf, g = os.open(\"f\", os.O_RDWR), os.open(\"g\", os.O_RDWR | os.O_CREAT)\nfor one, other in (f, 1), (0, g), (0, 1), (f, g), (f, 3), (1, g), (f, 4):\n    try: print(os.copy_file_range(one, other, 5000), os.copy_file_range(one, other, 1 << 20), file=sys.stderr)\n    except OSError as error: print(error, file=sys.stderr)' < f > out 3>> added 4> >(cat > piped; : > ended); $AF cat f f > both; until [ -e ended ]; do sleep 0.01; done; rm ended; md5sum f g out added piped both").tools(&["python3"]).stderr("5000 8893");
    /// A process at home and a guest take turns appending to one file.
    appended_by_both: Case::home_bash("mkfifo to from; $AF sh -c 'exec 3>>f; while read n; do echo guest $n >&3; echo done; done' < to > from & exec 4>to 5<from; for n in 1 2 3 4 5 6 7 8 9; do echo $n >&4; read x <&5; echo home $n >> f; done; exec 4>&-; wait $!; cat f");
    truncated_by_home: Case::home_bash("mkfifo to from; $AF sh -c 'exec 3>f; while read n; do printf %05d $n >&3; echo done; done' < to > from & exec 4>to 5<from; for n in 1 2 3 4; do echo $n >&4; read x <&5; : > f; echo $n >&4; read x <&5; od -An -c f; done; rm f; echo 9 >&4; read x <&5; exec 4>&-; wait $!; ls");
    /// A guest reads back its own writes and home's later changes, through existing and new descriptors.
    read_again: Case::home_bash(READ_AGAIN).tools(&["python3"]).seconds(60);
    /// A guest tries to create files and other directory entries under uncached names. Some of those names
    /// already exist at home.
    making: Case::home("mkdir -p d x/x x/x/x loop up y/y z ro many; ln -s . loop/loop; ln -s .. up/up; ln -s d l; ln -s x/x far; echo f > file; echo y > y/y/y; ln -s file soft; touch $(seq -f many/%g 2000); for d in . d ro many; do (cd $d; echo o > old0; mkdir old1; ln -s nosuch old2; echo o > old3; mkfifo old4); done; chmod 555 ro; $AF \"$BIN\"/making '' ./ d/ l/ d/../ far/ \"$PWD/d//\" many/ ro/; chmod 755 ro; rm -r many; find . | LC_ALL=C sort").with_program("making").seconds(60);
    /// Attributes that a guest sets on a file it is writing are visible to itself and at home.
    said_of_files: Case::home_bash(SET_ATTRIBUTES).tools(&["python3"]).seconds(60);
    /// A guest's writes are complete when its exit is observed, however it exits.
    ended: Case::home("for end in 'exit 3' 'kill -9 $$' 'kill -TERM $$' 'exec true'; do $AF sh -c \"for i in 1 2 3 4 5 6 7 8; do head -c 300000 /dev/zero; done >> f; seq 1 2000 >> g; exec 3>>h; echo last >&3; $end\"; echo $?; stat -c %s f g h; done; md5sum f g h").stderr("Killed");
}

cases! {
    /// A file system is shrunk while a guest writes a file on it. One of the guest's system calls must report
    /// the lack of space, and the file holds the data that fit.
    disk_fills_up: Case::home_bash("mkdir t; unshare -rm bash -c 'mount -t tmpfs -o size=3g none t || exit; cd t; mkfifo ../to ../from; $AF \"$BIN\"/outgrown big < ../to > ../from 2> ../behind & exec 4>../to 5<../from; read x <&5; echo $x; mount --options-mode ignore -o remount,size=1m .; echo go >&4; cat <&5; wait $!; echo $?; stat -c %s big'; rm to from behind").with_program("outgrown").tools(&["unshare"]);
    /// After a read-only remount, opening a file for writing fails until the file system is writable again.
    read_only: Case::home_bash("mkdir t; unshare -rm bash -c 'mount -t tmpfs -o size=3g none t || exit; cd t; mkfifo ../to ../from; echo x > f; $AF sh -c \"while read x; do echo y >> f; echo \\$? \\$(cat f); done 2>&1\" < ../to > ../from & exec 4>../to 5<../from; echo go >&4; read x <&5; echo $x; mount --options-mode ignore -o remount,ro .; echo go >&4; read x <&5; echo $x; read x <&5; echo $x; mount --options-mode ignore -o remount,rw .; echo go >&4; read x <&5; echo $x; exec 4>&-; wait $!'; rm to from").tools(&["unshare"]);
}

/// Script in which a guest sets modes, times and owners on files while writing them. Both the guest and home
/// check the results. The guest ignores a file's atime once home has read the file, because its cached value
/// may then be stale.
const SET_ATTRIBUTES: &str = r#"
mkfifo to from; cat > guest.py <<'END'
import os, sys
own, group = os.geteuid(), os.getegid()
def attempt(what, *arguments, **named):
    try: return what(*arguments, **named)
    except OSError as error: return error.strerror
def given(time): return time if time < 15 * 10**17 else 'now'
def show(what, status): print(what, oct(status.st_mode), status.st_size, given(status.st_mtime_ns), status.st_uid, status.st_gid, status.st_nlink)
for name in sys.argv[1:]:
    fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    os.write(fd, b'x' * 5000)
    if 'a' in name: os.utime(fd, ns=(10**18 + 1, 10**18 + 2))
    if 'b' in name: print(attempt(os.fchown, fd, own, group))
    if 'c' in name: os.fchmod(fd, 0o640)
    if 'd' in name: os.write(fd, b'y' * 100); os.utime(fd, ns=(10**18 + 3, 10**18 + 4))
    if 'e' in name: os.fchmod(fd, 0o400); print(attempt(os.fchown, fd, 12, 13)); print(attempt(os.fchown, fd, 12, 13)); os.utime(fd, ns=(1, 2))
    if 'f' in name: os.fchmod(fd, 0o6755); print(attempt(os.fchown, fd, own, group)); os.utime(fd, ns=(3, 4))
    if 'g' in name: os.ftruncate(fd, 7000); os.lseek(fd, 0, 2); os.write(fd, b'z'); os.utime(fd, ns=(5, 6))
    if 'h' in name: show('open', os.fstat(fd)); print(given(os.fstat(fd).st_atime_ns), os.access(name, os.X_OK)); os.fchmod(fd, 0o700); print(os.access(name, os.X_OK))
    if 'i' in name: os.unlink(name); os.fchmod(fd, 0o604); os.utime(fd, ns=(7, 8)); show('gone', os.fstat(fd)); os.close(fd); continue
    if 'j' in name: os.close(fd); os.chmod(name, 0o444); os.utime(name, ns=(9, 10)); print(os.getxattr(name, 'user.x') if 'x' in name else len(os.listxattr(name)))
    else: os.close(fd)
    print('done', flush=True); sys.stdin.readline()
    show(name, os.stat(name))
    print(len(open(name, 'rb').read()) if own == 0 or os.access(name, os.R_OK) else '')
END
$AF python3 guest.py a b c ab abc abcd ae be e ce f af g ag h ah i abi j abcj abcdgj < to > from & exec 4>to 5<from
for name in a b c ab abc abcd ae be e ce f af g ag h ah j abcj abcdgj; do
    while read -r x <&5 && [ "$x" != done ]; do echo "$x"; done
    stat -c '%n %f %s %.9Y %.9X %u %g' "$name" | sed -E 's/ 1[6-9][0-9]{8}\.[0-9]+/ now/g'; cksum "$name"; echo >&4
done
cat <&5; exec 4>&-; wait $!; echo $?; rm to from guest.py
"#;

/// A guest makes scattered writes to new small files, and rereads them after each change by itself or by
/// home.
const READ_AGAIN: &str = r#"
mkfifo to from; cat > guest.py <<'END'
import os, sys
def attempt(what):
    try: return what()
    except OSError as error: return error.strerror
def of(path): return attempt(lambda: open(path, 'rb').read())
files = {}
for name in 'fgh':
    file = open(name, 'w+b', 0); files[name] = file
    file.write(b'one two'); file.seek(4); file.write(b'TWO three'); file.seek(20); file.write(b'end of ' + name.encode())
    early = open(name, 'rb', 0); files[name + 'r'] = early
    if name == 'g': os.ftruncate(file.fileno(), 6); file.seek(9); file.write(b'tail')
    if name == 'h': os.write(os.open(name, os.O_WRONLY | os.O_APPEND), b'appended')
def see():
    for name, file in files.items():
        print(name, os.pread(file.fileno(), 100, 0), os.pread(file.fileno(), 4, 5), os.fstat(file.fileno()).st_size)
    for name in 'fgh': print(name, of(name), attempt(lambda: os.stat(name).st_size))
    print('seen', flush=True)
see()
for line in sys.stdin: exec(line); see()
END
$AF python3 guest.py < to > from & exec 4>to 5<from
hear() { while read -r x <&5 && [ "$x" != seen ]; do echo "$x"; done; }
hear
for change in 'printf HOME | dd of=f bs=1 seek=2 conv=notrunc status=none' 'echo more >> g; : > h' 'echo new > n; mv n f' 'rm g; chmod 400 h' 'chmod 600 h; echo last > g'; do
    eval "$change"; echo >&4; hear
done
for change in "files['h'].write(b'guest')" "os.pwrite(files['f'].fileno(), b'unseen', 3); print(of('f'))" "os.truncate('h', 3)" "os.rename('h', 'g')" "open('h', 'xb').write(b'anew'); os.unlink('g')" \
    "open('t', 'wb').write(b'first'); r = open('t', 'rb', 0); os.unlink('t'); print(r.read(), r.read())" \
    "open('t', 'wb').write(b'second'); r = open('t', 'rb', 0); open('t', 'wb').close(); print(r.read(), of('t'))" \
    "open('t', 'wb').write(b'third'); os.chmod('t', 0o200); print(of('t') if os.geteuid() else ''); os.unlink('t')"; do
    echo "$change" >&4; hear
done
exec 4>&-; wait $!; echo $?; rm to from guest.py
"#;

/// Builds a case in which home must see a guest's writes to a mapped file.
///
/// After writing, the guest notifies a shell at home, which immediately reads the file. `way` selects how the
/// guest sends the notification, and `hears` is the shell command that waits for it.
fn mapped_write_case(way: &str, hears: &str) -> Case {
    let script = format!(
        "head -c 8200 /dev/zero > mapped; : > log; mkfifo to; got=0; trap 'got=1' USR1; \
         $AF \"$BIN\"/storing {way} $$ < to > out & exec 4>to; \
         for n in 11111 2222222 333 44444 55; do echo $n >&4; {hears}; od -An -c -N 8 mapped; od -An -c -j 4096 -N 8 mapped; tail -c 8 mapped; stat -c %s mapped; done; \
         exec 4>&-; wait $!; echo $?; md5sum < mapped; rm -f to out log flag"
    );
    Case::home_bash(&script).with_program("storing")
}

cases! {
    mapped: Case::program("mapped");
    store_published_by_output: mapped_write_case("output", "until [ -e out ] && [ $(wc -l < out) -gt $((i + 0)) ]; do :; done; i=$((i + 1))");
}

cases! {
    store_published_by_file: mapped_write_case("file", "until [ $(grep -c told log) -gt $((i + 0)) ]; do :; done; i=$((i + 1))");
    store_published_by_name: mapped_write_case("name", "until [ -L flag ]; do :; done; rm flag");
    store_published_by_signal: mapped_write_case("signal", "until [ $got = 1 ]; do sleep 0.01; done; got=0");
    store_published_by_msync: mapped_write_case("msync", "until [ $(wc -l < log) -gt $((i + 0)) ]; do :; done; i=$((i + 1))");
    store_published_by_munmap: mapped_write_case("munmap", "until [ $(wc -l < log) -gt $((i + 0)) ]; do :; done; i=$((i + 1))");
    /// Home sees everything that a guest stores into a mapped file, even if the dirty data exceeds the
    /// write-behind limit.
    much_is_stored: Case::home_bash("mkfifo to from; $AF \"$BIN\"/storing_much < to > from & exec 4>to 5<from; for n in $(seq $((SCALE > 1 ? 3 : 1))); do echo $n >&4; read x <&5; md5sum < much; done; exec 4>&-; wait $!; echo $?; md5sum < much; rm to from").with_program("storing_much");
    /// SQLite in WAL mode, which uses a mapped index file and locks.
    mapped_database: Case::guest("for i in 1 2 3; do sqlite3 -cmd '.timeout 20000' db 'pragma journal_mode=wal; create table if not exists t (n); insert into t values ('$i'); select count(*) from t'; done; for w in 1 2 3; do (for i in 1 2 3 4 5 6 7 8; do sqlite3 -cmd '.timeout 20000' db \"insert into t values ($i)\"; done) & done; wait; sqlite3 db 'select count(*), sum(n) from t; pragma integrity_check'; rm db*").tools(&["sqlite3"]);
    linked_by_mapping: Case::guest("printf 'int f(void); int main(void) { return f(); }' > a.c; echo 'int f(void) { return 7; }' > b.c; cc -c a.c b.c && for ld in bfd gold lld; do cc -fuse-ld=$ld -o p a.o b.o 2> /dev/null && { ./p; echo $?; }; rm -f p; done; rm *.o").tools(&["cc"]);
    executable_replaced: Case::guest("cp /bin/sleep s; ./s 0.3 & cp /bin/true t; mv t s; wait $!; echo $?; ./s; echo $?; cp -f /bin/false s; ./s; echo $?; rm s");
}
