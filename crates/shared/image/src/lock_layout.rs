//! Checks that a program's glibc stores the owner of a lock where [`crate::ids`] corrects it.
//!
//! The layout is private, and a lock with another layout would simply be overlooked. So the library is run as a program, and made
//! to take each kind of lock. Every copy of the thread's id in the lock must then be one that a restore would correct.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{fs, io};

use afield_linux::arch::{Registers, nr};
use afield_linux::proc::Maps;
use afield_linux::ptrace::Resume;
use afield_linux::{Pid, memory, ptrace};
use afield_sync::Mutex;
use object::read::elf::ElfFile64;
use object::{LittleEndian, Object, ObjectSymbol};
use zerocopy::IntoBytes;

use crate::ids::{FUTEX_TID_MASK, owner_fields};
use crate::{Image, Refusal, arch, sys};

const PROBE_SECONDS_MAX: u32 = 10;
/// More than any lock or set of attributes needs.
const SLOT_BYTES: usize = 128;

/// The attribute that selects each kind of mutex that checks its owner.
const MUTEX_KINDS: [(&str, i32); 4] = [
    ("pthread_mutexattr_settype", libc::PTHREAD_MUTEX_RECURSIVE),
    ("pthread_mutexattr_settype", libc::PTHREAD_MUTEX_ERRORCHECK),
    ("pthread_mutexattr_setrobust", libc::PTHREAD_MUTEX_ROBUST),
    ("pthread_mutexattr_setprotocol", libc::PTHREAD_PRIO_INHERIT),
];

/// The result for each library, by device, inode number and change time.
static RESULTS: Mutex<BTreeMap<(u64, u64, i64), bool>> = Mutex::new(BTreeMap::new());

impl Image {
    /// Fails if the process's locks would not survive a change of thread ids. Runs its C library, so call this only for a
    /// process that may run here. A library that is linked statically, removed or not executable passes unchecked.
    pub fn check_lock_layout(&self) -> Result<(), Refusal> {
        let find = |prefix: &[u8]| {
            let named = self.files.iter().filter(|file| !file.deleted);
            named
                .map(|file| Path::new(OsStr::from_bytes(&file.path)))
                .find(|path| {
                    path.file_name()
                        .is_some_and(|name| name.as_bytes().starts_with(prefix))
                })
        };
        let (Some(linker), Some(library)) = (find(b"ld-linux"), find(b"libc.so.6")) else {
            return Ok(());
        };

        match is_known(linker, library) {
            Ok(true) => {}
            Ok(false) => {
                return Err(Refusal::LockLayout {
                    library: library.to_owned(),
                });
            }
            Err(error) => tracing::warn!("the locks of {library:?} cannot be checked: {error}"),
        }
        Ok(())
    }
}

fn is_known(linker: &Path, library: &Path) -> io::Result<bool> {
    let status = fs::metadata(library)?;
    let version = (status.dev(), status.ino(), status.ctime());
    if let Some(known) = RESULTS.lock().get(&version) {
        return Ok(*known);
    }

    let mut command = Command::new(linker);
    command.arg(library).env_clear();
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut probe = Probe {
        pid: sys::process::spawn_traced(command, PROBE_SECONDS_MAX)?,
        has_ended: false,
        registers: Registers::default(),
        functions: BTreeMap::new(),
    };

    probe.start(library)?;
    let is_known = probe.take_locks()?;
    RESULTS.lock().insert(version, is_known);
    Ok(is_known)
}

/// A traced child that has loaded the library.
struct Probe {
    pid: Pid,
    has_ended: bool,
    registers: Registers,
    /// The addresses of the `pthread_*` functions.
    functions: BTreeMap<String, u64>,
}

impl Drop for Probe {
    fn drop(&mut self) {
        if !self.has_ended {
            sys::process::signal(self.pid, libc::SIGKILL);
            while ptrace::wait(self.pid).is_ok_and(|status| libc::WIFSTOPPED(status)) {}
        }
    }
}

impl Probe {
    fn await_stop(&mut self, signal: i32) -> io::Result<Registers> {
        let status = ptrace::wait(self.pid)?;
        self.has_ended = !libc::WIFSTOPPED(status);
        match !self.has_ended && libc::WSTOPSIG(status) == signal {
            true => ptrace::registers(self.pid),
            false => Err(io::Error::other(format!("wait status {status:#x}"))),
        }
    }

    /// Runs the library until it is about to exit, after printing its version.
    fn start(&mut self, library: &Path) -> io::Result<()> {
        self.await_stop(libc::SIGTRAP)?;
        ptrace::set_options(self.pid, libc::PTRACE_O_EXITKILL)?;
        ptrace::set_blocked(self.pid, 0)?;
        while self.registers.system_call() != Some(nr::EXIT_GROUP) {
            ptrace::resume(self.pid, Resume::ToCall, 0)?;
            self.registers = self.await_stop(libc::SIGTRAP)?;
        }

        let (maps, path) = (Maps::of(self.pid)?, fs::canonicalize(library)?);
        let first = maps
            .iter()
            .find(|entry| entry.name == path.as_os_str().as_bytes());
        let base = first.ok_or(io::ErrorKind::NotFound)?.range.start;

        let bytes = fs::read(library)?;
        let file = ElfFile64::<LittleEndian>::parse(&*bytes).map_err(io::Error::other)?;
        for symbol in file.dynamic_symbols().filter(ObjectSymbol::is_definition) {
            if let Ok(name) = symbol.name()
                && name.starts_with("pthread_")
            {
                self.functions
                    .insert(name.to_owned(), base.wrapping_add(symbol.address()));
            }
        }
        Ok(())
    }

    /// Returns the address of one of a few buffers on the stack. Called functions use the space below buffer 0.
    fn slot(&self, index: usize) -> u64 {
        self.registers
            .below_stack((MUTEX_KINDS.len() + 2 - index) * SLOT_BYTES)
    }

    fn call(&mut self, name: &str, arguments: [u64; 2]) -> io::Result<()> {
        let failed = || io::Error::other(format!("{name} is missing or has failed"));
        let function = *self.functions.get(name).ok_or_else(failed)?;
        let registers = self.registers.with_stack_pointer(self.slot(0));
        arch::enter_function(self.pid, &registers, function, arguments)?;
        ptrace::resume(self.pid, Resume::Run, 0)?;

        let returned = self.await_stop(libc::SIGSEGV)?;
        match (returned.instruction_pointer(), returned.result() as i32) {
            (0, 0) => Ok(()),
            _ => Err(failed()),
        }
    }

    /// Returns whether all kinds of lock have a known layout.
    fn take_locks(&mut self) -> io::Result<bool> {
        let (attributes, rwlock) = (self.slot(0), self.slot(1));
        memory::write(self.pid, attributes, &[0; (MUTEX_KINDS.len() + 2) * SLOT_BYTES])?;
        self.call("pthread_rwlock_init", [rwlock, 0])?;
        self.call("pthread_rwlock_wrlock", [rwlock, 0])?;
        let mut is_known = self.is_corrected(rwlock)?;

        for (index, (setter, value)) in MUTEX_KINDS.into_iter().enumerate() {
            let mutex = self.slot(2 + index);
            self.call("pthread_mutexattr_init", [attributes, 0])?;
            self.call(setter, [attributes, value as u64])?;
            self.call("pthread_mutex_init", [mutex, attributes])?;
            self.call("pthread_mutex_lock", [mutex, 0])?;
            is_known &= self.is_corrected(mutex)?;
        }
        Ok(is_known)
    }

    fn is_corrected(&self, lock: u64) -> io::Result<bool> {
        let mut words = [0_u64; SLOT_BYTES / 8];
        memory::read(self.pid, lock, words.as_mut_bytes())?;

        let (mut copies, mut corrected) = (Vec::new(), Vec::new());
        let maps = Maps::of(self.pid)?;
        for (address, word) in (lock..).step_by(8).zip(words) {
            // Half of a pointer may equal the id by chance.
            if !maps.iter().any(|entry| entry.range.contains(&word)) {
                let halves = [(address, word as u32), (address + 4, (word >> 32) as u32)];
                copies.extend(
                    halves
                        .into_iter()
                        .filter(|(_, half)| half & FUTEX_TID_MASK == self.pid.get()),
                );
            }
            corrected.extend(
                owner_fields(self.pid, address, self.pid)
                    .iter()
                    .map(|before| address - before),
            );
        }

        // A low id may also equal a count or a kind.
        let is_distinct = self.pid.get() >= 1024;
        Ok(!corrected.is_empty()
            && (!is_distinct || copies.iter().all(|(address, _)| corrected.contains(address))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the file of a dynamically linked process whose path contains `name`.
    fn installed(name: &str) -> std::path::PathBuf {
        let maps = Command::new("cat")
            .arg("/proc/self/maps")
            .output()
            .unwrap()
            .stdout;
        String::from_utf8(maps)
            .unwrap()
            .split_whitespace()
            .find(|word| word.contains(name))
            .unwrap()
            .into()
    }

    #[test]
    fn the_installed_library_is_known() {
        assert!(is_known(&installed("/ld-linux"), &installed("/libc.so.6")).unwrap());
    }

    #[test]
    fn an_owner_at_another_place_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let (source, library) = (
            directory.path().join("other.c"),
            directory.path().join("other.so"),
        );
        let mut text = "int getpid(void); void _exit(int); void start(void) { _exit(0); }".to_owned();
        for name in "rwlock_init mutex_init mutexattr_init mutexattr_settype mutexattr_setrobust mutexattr_setprotocol".split(' ') {
            text += &format!("int pthread_{name}(void) {{ return 0; }}");
        }
        for name in ["rwlock_wrlock", "mutex_lock"] {
            text += &format!("int pthread_{name}(int *lock) {{ lock[1] = getpid(); return 0; }}");
        }
        fs::write(&source, text).unwrap();

        let mut compiler = Command::new("cc");
        compiler
            .args(["-shared", "-fPIC", "-Wl,-e,start,-z,now", "-o"])
            .args([&library, &source]);
        assert!(compiler.status().unwrap().success());
        assert!(!is_known(&installed("/ld-linux"), &library).unwrap());
    }
}
