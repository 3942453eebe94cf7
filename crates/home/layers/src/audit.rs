//! Implements `--audit`, which logs the files that a job uses as JSON lines.
//!
//! Home must see the first lookup and open of each file. An audited job therefore has its own connections to
//! nodes, which start with no cached names or open files and do not prefetch.
//!
//! Reads and writes are logged before the guest gets its reply. Logging a lookup is deferred until the
//! process exits. If the file has been used by then, the lookup is omitted as redundant.
//!
//! If the log cannot be written, the job's requests fail with `EIO`.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::ffi::{CStr, CString};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

use afield_file_service::chain::{
    Attribute, Chain, Entry, File, Handle, Intent, Layer, Level, NewFile, Next, Result,
};
use afield_linux::Pid;
use afield_sync::{Mutex, MutexGuard};
use afield_view::View;
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, Statx, XattrFlags};
use rustix::io::Errno;
use serde::Serialize;

/// Maximum number of lookups buffered before they are written to the audit log.
const PENDING_MAX: usize = 1 << 16;

/// Maximum number of paths remembered to avoid duplicate lines in the audit log. At this limit all are
/// forgotten, so an access may be logged again.
const SEEN_MAX: usize = 1 << 21;

pub(crate) fn register(chain: &mut Chain, view: &View) -> io::Result<()> {
    if let Some(path) = &view.audit {
        let opened = std::fs::File::options().append(true).create(true).open(path);
        let named =
            |error: io::Error| io::Error::new(error.kind(), format!("--audit {}: {error}", path.display()));
        let log = Log {
            output: opened.map_err(named)?,
            seen: HashMap::new(),
            pending: BTreeMap::new(),
            programs: HashMap::new(),
        };
        chain.register(Level::Observe, Arc::new(Audit(Mutex::new(log))));
    }
    Ok(())
}

/// The kind of file access that a line of the audit log records in its `access` field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Use {
    Read,
    Write,
    Remove,
    /// A read or change failed for lack of permission.
    Denied,
    /// The job looked up the path, and the file exists.
    Found,
    /// A lookup did not find the file.
    Missing,
}

#[derive(Debug, Serialize)]
struct Event {
    access: Use,
    program: Option<String>,
    pid: Pid,
}

#[derive(Serialize)]
struct Line<'a> {
    path: Cow<'a, str>,
    /// The raw bytes of the accessed file's path. They appear in the audit log only if the path is not valid
    /// UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    path_bytes: Option<&'a [u8]>,
    #[serde(flatten)]
    event: &'a Event,
}

#[derive(Debug)]
struct Log {
    output: std::fs::File,
    /// The kinds of access already logged for each path, with one bit for each `Use`.
    seen: HashMap<PathBuf, u8>,
    /// Lookups that have not been written to the audit log yet.
    pending: BTreeMap<PathBuf, Event>,
    /// The `argv[0]` of each process.
    programs: HashMap<Pid, String>,
}

fn first_argument(arguments: &[u8]) -> String {
    String::from_utf8_lossy(arguments.split(|&byte| byte == 0).next().unwrap_or_default()).into_owned()
}

impl Log {
    fn event(&self, pid: Pid, access: Use) -> Event {
        // A process that has only forked runs its parent's program, which its deputy shows.
        let inherited = || {
            Some(first_argument(
                &std::fs::read(format!("/proc/{pid}/cmdline")).ok()?,
            ))
        };
        Event {
            access,
            program: self.programs.get(&pid).cloned().or_else(inherited),
            pid,
        }
    }

    fn used(&mut self, pid: Pid, path: PathBuf, access: Use) -> io::Result<()> {
        if self
            .seen
            .get(&path)
            .is_some_and(|seen| seen & 1 << access as u8 != 0)
        {
            return Ok(());
        }
        self.pending.remove(&path);
        self.write(path, &self.event(pid, access))
    }

    fn looked_up(&mut self, pid: Pid, path: PathBuf, access: Use) -> io::Result<()> {
        // The directories on the way to a file are implied.
        if let Some(directory) = path.parent() {
            self.pending.remove(directory);
        }
        if !self.seen.contains_key(&path) && !self.pending.contains_key(&path) {
            self.pending.insert(path, self.event(pid, access));
        }
        match self.pending.len() < PENDING_MAX {
            true => Ok(()),
            false => self.flush(|_| true),
        }
    }

    /// Writes to the audit log the buffered lookups that `select` accepts.
    fn flush(&mut self, select: impl Fn(&Event) -> bool) -> io::Result<()> {
        let selected = self.pending.iter().filter(|(_, event)| select(event));
        let paths: Vec<_> = selected.map(|(path, _)| path.clone()).collect();
        for path in paths {
            if let Some(event) = self.pending.remove(&path) {
                self.write(path, &event)?;
            }
        }
        Ok(())
    }

    fn write(&mut self, path: PathBuf, event: &Event) -> io::Result<()> {
        let mut line = serde_json::to_vec(&Line {
            path: path.to_string_lossy(),
            path_bytes: path.to_str().is_none().then(|| path.as_os_str().as_bytes()),
            event,
        })?;
        line.push(b'\n');
        self.output
            .write_all(&line)
            .inspect_err(|error| tracing::error!("cannot write the audit log: {error}"))?;
        if self.seen.len() >= SEEN_MAX {
            self.seen.clear();
        }
        *self.seen.entry(path).or_default() |= 1 << event.access as u8;
        Ok(())
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        let _ = self.flush(|_| true);
    }
}

#[derive(Debug)]
struct Audit(Mutex<Log>);

impl Audit {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.0.lock()
    }

    /// Writes a successful or denied access to `path` to the audit log, and returns `result`. Fails with
    /// `EIO` if the log cannot be written, so that a job does not continue unrecorded.
    fn record<T>(&self, next: Next<'_>, path: PathBuf, access: Use, result: Result<T>) -> Result<T> {
        let access = match result {
            // The service reopens files, and the node reads some to build its sandbox.
            _ if next.pid() == Pid::NONE && access == Use::Read => return result,
            Ok(_) => access,
            Err(Errno::ACCESS | Errno::PERM | Errno::ROFS) => Use::Denied,
            Err(_) => return result,
        };
        self.log().used(next.pid(), path, access).map_err(|_| Errno::IO)?;
        result
    }
}

impl Layer for Audit {
    fn executed(&self, next: Next<'_>, arguments: &[u8]) {
        self.log().programs.insert(next.pid(), first_argument(arguments));
        next.executed(arguments);
    }

    fn exited(&self, next: Next<'_>) {
        let mut log = self.log();
        log.programs.remove(&next.pid());
        let _ = log.flush(|event| event.pid == next.pid());
        drop(log);
        next.exited();
    }

    fn stat_entry(&self, next: Next<'_>, entry: &Entry<'_>) -> Result<Statx> {
        let result = next.stat_entry(entry);
        if next.pid() != Pid::NONE {
            let access = match result {
                Ok(_) => Use::Found,
                Err(Errno::ACCESS) => Use::Denied,
                Err(_) => Use::Missing,
            };
            let path = next.entry_path(entry)?;
            self.log()
                .looked_up(next.pid(), path, access)
                .map_err(|_| Errno::IO)?;
        }
        result
    }

    fn read_link(&self, next: Next<'_>, file: &File) -> Result<CString> {
        self.record(next, next.path(file)?, Use::Read, next.read_link(file))
    }

    fn open(&self, next: Next<'_>, file: &File, flags: OFlags) -> Result<Box<dyn Handle>> {
        let path = next.path(file)?;
        let mut result = next.open(file, flags);
        if !flags.intersects(OFlags::WRONLY | OFlags::TRUNC) {
            result = self.record(next, path.clone(), Use::Read, result);
        }
        match Intent::of_open(flags) {
            Intent::Change => self.record(next, path, Use::Write, result),
            _ => result,
        }
    }

    fn open_directory(&self, next: Next<'_>, directory: &File, flags: OFlags) -> Result<OwnedFd> {
        self.record(
            next,
            next.path(directory)?,
            Use::Read,
            next.open_directory(directory, flags),
        )
    }

    fn create(
        &self,
        next: Next<'_>,
        entry: &Entry<'_>,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        self.record(
            next,
            next.entry_path(entry)?,
            Use::Write,
            next.create(entry, flags, mode),
        )
    }

    fn make(&self, next: Next<'_>, entry: &Entry<'_>, new: NewFile<'_>) -> Result<()> {
        self.record(next, next.entry_path(entry)?, Use::Write, next.make(entry, new))
    }

    fn link(&self, next: Next<'_>, file: &File, entry: &Entry<'_>) -> Result<()> {
        self.record(next, next.entry_path(entry)?, Use::Write, next.link(file, entry))
    }

    fn remove(&self, next: Next<'_>, entry: &Entry<'_>, flags: AtFlags) -> Result<()> {
        self.record(
            next,
            next.entry_path(entry)?,
            Use::Remove,
            next.remove(entry, flags),
        )
    }

    fn rename(&self, next: Next<'_>, from: &Entry<'_>, to: &Entry<'_>, flags: RenameFlags) -> Result<()> {
        let (old, new) = (next.entry_path(from)?, next.entry_path(to)?);
        let access = if flags.contains(RenameFlags::EXCHANGE) {
            Use::Write
        } else {
            Use::Remove
        };
        let result = self.record(next, old, access, next.rename(from, to, flags));
        self.record(next, new, Use::Write, result)
    }

    fn set_attribute(&self, next: Next<'_>, file: &File, attribute: Attribute<'_>) -> Result<()> {
        self.record(
            next,
            next.path(file)?,
            Use::Write,
            next.set_attribute(file, attribute),
        )
    }

    fn set_xattr(
        &self,
        next: Next<'_>,
        file: &File,
        name: &CStr,
        value: &[u8],
        flags: XattrFlags,
    ) -> Result<()> {
        self.record(
            next,
            next.path(file)?,
            Use::Write,
            next.set_xattr(file, name, value, flags),
        )
    }

    fn remove_xattr(&self, next: Next<'_>, file: &File, name: &CStr) -> Result<()> {
        self.record(next, next.path(file)?, Use::Write, next.remove_xattr(file, name))
    }

    fn expose(&self, next: Next<'_>, file: &File, intent: Intent) -> Result<OwnedFd> {
        let access = if intent == Intent::Change {
            Use::Write
        } else {
            Use::Read
        };
        self.record(next, next.path(file)?, access, next.expose(file, intent))
    }
}
