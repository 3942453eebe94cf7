//! The mappings of a process, from `/proc/PID/smaps`.

use std::fs::File;
use std::io::{self, BufRead, BufReader};

use afield_abi::state::descriptors::IO_URING;
use afield_abi::state::memory as rows;
use afield_linux::Pid;
use afield_linux::memory::Span;
use afield_linux::proc::{self, MapsEntry};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Refusal, Step};

/// A memory mapping (VMA).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mapping {
    /// Address range of the mapping.
    pub span: Span,
    /// Protection bits (`PROT_*`).
    pub protection: u32,
    /// The mapping's properties, as a bit mask of the constants in [`flags`].
    pub flags: u32,
    /// Protection key, 0 for none.
    pub key: u8,
    /// Whether the mapping has private pages that have been written.
    pub written: bool,
    /// The mapping's backing.
    pub content: Content,
    /// Guard regions (`MADV_GUARD_INSTALL`).
    pub guards: Vec<Span>,
    /// The NUMA policy set with `mbind`.
    #[serde(default)]
    pub memory_policy: Option<crate::MemoryPolicy>,
}

/// The source of a memory mapping's contents: anonymous memory, a file or the kernel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// Private anonymous memory, optionally named (`PR_SET_VMA_ANON_NAME`).
    Anonymous { name: Option<String> },
    /// A file, by its index in [`crate::Image::files`].
    File { file: u32, offset: u64, shared: bool },
    /// A kernel-provided mapping: `[vdso]` or its data pages.
    Kernel { name: String },
}

/// A file that a process has mapped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappedFile {
    /// The file's path as of its last open or rename, as seen by the capturing process.
    pub path: Vec<u8>,
    /// Whether the file is unlinked, so that only device and inode identify it.
    pub deleted: bool,
    /// Major and minor device number of the file system.
    pub device: (u32, u32),
    /// Inode number.
    pub inode: u64,
    /// Whether the file must be opened for writing, because a shared mapping is or may become writable.
    pub writable: bool,
    /// Whether this is a `memfd` or shared anonymous memory, whose contents must be transferred.
    pub memory: bool,
}

impl MappedFile {
    /// Returns the deputy's handle if this is the [placeholder of a semaphore](afield_abi::semaphore). A
    /// placeholder has no contents, and must stay empty.
    pub fn semaphore(&self) -> Option<u64> {
        afield_abi::semaphore::placeholder_handle(&self.path).filter(|_| self.memory)
    }

    /// Returns whether the file's contents move with the process.
    pub fn is_copied(&self) -> bool {
        self.memory && self.semaphore().is_none()
    }
}

/// Properties of mappings.
pub mod flags {
    /// Mapped with `MAP_GROWSDOWN`.
    pub const GROWS_DOWN: u32 = 1;
    /// Locked with `mlock`.
    pub const LOCKED: u32 = 1 << 1;
    /// `MADV_HUGEPAGE`
    pub const HUGE_PAGES: u32 = 1 << 2;
    /// `MADV_NOHUGEPAGE`
    pub const NO_HUGE_PAGES: u32 = 1 << 3;
    /// `MADV_DONTFORK`
    pub const NOT_FORKED: u32 = 1 << 4;
    /// `MADV_WIPEONFORK`
    pub const WIPED_ON_FORK: u32 = 1 << 5;
    /// `MADV_DONTDUMP`
    pub const NOT_DUMPED: u32 = 1 << 6;
    /// `MADV_MERGEABLE`
    pub const MERGEABLE: u32 = 1 << 7;
    /// `MADV_SEQUENTIAL`
    pub const SEQUENTIAL: u32 = 1 << 8;
    /// `MADV_RANDOM`
    pub const RANDOM: u32 = 1 << 9;
    /// Mapped with `MAP_NORESERVE`.
    pub const NOT_RESERVED: u32 = 1 << 10;
    /// Mapped with `MAP_DROPPABLE`. The kernel may discard the pages at any time, so they are not
    /// transferred.
    pub const DROPPABLE: u32 = 1 << 11;
    /// Sealed with `mseal`.
    pub const SEALED: u32 = 1 << 12;
    /// Registered for dirty-page tracking ([`crate::Tracking`]).
    pub const TRACKED: u32 = 1 << 13;
    /// Counted as committed memory (`VM_ACCOUNT`), because the mapping is or was writable.
    pub const ACCOUNTED: u32 = 1 << 14;
    /// `MLOCK_ONFAULT`
    pub const LOCKED_ON_FAULT: u32 = 1 << 15;
    /// The mapping holds a copy of a deleted file's contents. The target machine cannot open that file, so
    /// all of the pages are transferred.
    pub const COPIED: u32 = 1 << 16;
    /// Anonymous memory with pages that another process maps too, as after a `fork`.
    pub const INHERITED: u32 = 1 << 17;
    /// `PROT_BTI`
    pub const BRANCH_TARGETS: u32 = 1 << 18;
}

/// The two-letter `VmFlags` names in `/proc/PID/smaps` that are saved in a process image, each with its flag
/// bit.
const NAMES: [(&str, u32); 19] = [
    ("bt", flags::BRANCH_TARGETS),
    ("gd", flags::GROWS_DOWN),
    ("lo", flags::LOCKED),
    ("hg", flags::HUGE_PAGES),
    // Transparent huge pages replace `MAP_HUGETLB`, which needs pages that the administrator has reserved.
    ("ht", flags::HUGE_PAGES),
    ("nh", flags::NO_HUGE_PAGES),
    ("dc", flags::NOT_FORKED),
    ("wf", flags::WIPED_ON_FORK),
    ("dd", flags::NOT_DUMPED),
    ("mg", flags::MERGEABLE),
    ("sr", flags::SEQUENTIAL),
    ("rr", flags::RANDOM),
    ("nr", flags::NOT_RESERVED),
    ("dp", flags::DROPPABLE),
    ("sl", flags::SEALED),
    ("uw", flags::TRACKED),
    ("ac", flags::ACCOUNTED),
    ("lf", flags::LOCKED_ON_FAULT),
    // The only flag for which older kernels have no name.
    ("??", flags::LOCKED_ON_FAULT),
];

/// `VmFlags` that need not be saved: they follow from the protection, backing file or guard regions, or are
/// kernel bookkeeping. Any flag that is neither here nor in [`NAMES`] prevents migration.
const DERIVED: [&str; 13] = [
    "rd", "wr", "ex", "sh", "mr", "mw", "me", "ms", "de", "mm", "gu", "sd", "dw",
];

/// Whether this kernel is known to report guard regions (`MADV_GUARD_INSTALL`) in a mapping's `VmFlags`. If
/// not, every private mapping must be scanned for them.
static FLAGS_GUARDS: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    release
        .split('.')
        .next()
        .and_then(|major| major.parse::<u32>().ok())
        >= Some(7)
});

impl Mapping {
    /// Returns whether the mapping is private, so that its written pages exist nowhere else.
    pub fn is_private(&self) -> bool {
        !matches!(
            self.content,
            Content::File { shared: true, .. } | Content::Kernel { .. }
        )
    }

    /// Returns whether this is a `MAP_SHARED` mapping that covers `other`'s range of the same file.
    pub fn shares_range_of(&self, other: &Self) -> bool {
        let (
            Content::File {
                file,
                offset,
                shared: true,
            },
            Content::File {
                file: other_file,
                offset: start,
                ..
            },
        ) = (&self.content, &other.content)
        else {
            return false;
        };

        file == other_file && offset <= start && start + other.span.length() <= offset + self.span.length()
    }

    /// Returns the argument for `mprotect` that restores the mapping's protection on this machine.
    pub(crate) fn full_protection(&self) -> u32 {
        match self.flags & flags::BRANCH_TARGETS {
            0 => self.protection,
            _ => self.protection | crate::arch::guard_protection(),
        }
    }

    /// Returns whether a write from outside could leave stale code in the instruction cache.
    pub(crate) fn needs_cache_flush(&self) -> bool {
        !crate::arch::HAS_COHERENT_CODE && self.protection & libc::PROT_EXEC as u32 != 0
    }

    /// Returns whether the mapping is provided by the kernel, like the vDSO.
    pub fn is_kernel(&self) -> bool {
        matches!(self.content, Content::Kernel { .. })
    }
}

pub(crate) const DELETED: &[u8] = b" (deleted)";

/// The memory or file that backs a mapping, according to the header line of its `smaps` entry.
enum Backing {
    Anonymous(Option<String>),
    Kernel(String),
    File(MappedFile),
}

fn backing_of(head: &MapsEntry<'_>) -> Result<Backing, Refusal> {
    let text = String::from_utf8_lossy(head.name);
    let refuse = |what| Err(Refusal::KernelMemory { what });
    let bare = head.name.strip_suffix(DELETED).unwrap_or(head.name);
    let file = |memory| {
        Ok(Backing::File(MappedFile {
            path: bare.to_vec(),
            deleted: bare.len() != head.name.len(),
            device: head.device,
            inode: head.inode,
            writable: false,
            memory,
        }))
    };

    match &*text {
        "" | "[heap]" | "[stack]" => return Ok(Backing::Anonymous(None)),
        "/anon_hugepage (deleted)" | "/dev/zero" if !head.is_shared => return Ok(Backing::Anonymous(None)),
        "/anon_hugepage (deleted)" | ZERO => return file(true),
        "/[aio] (deleted)" => return refuse("asynchronous I/O (io_setup)"),
        "/secretmem (deleted)" => return refuse("memfd_secret"),
        "[uprobes]" => return refuse("probes (perf, bpftrace)"),
        "anon_inode:[io_uring]" => return Err(Refusal::State(IO_URING.refusal(""))),
        "anon_inode:[perf_event]" => return refuse("performance counters"),
        _ => {}
    }

    if let Some(name) = text.strip_prefix("[anon:") {
        return Ok(Backing::Anonymous(name.strip_suffix(']').map(str::to_owned)));
    }
    if text.starts_with("[anon_shmem:") {
        return file(true);
    }
    if text.starts_with('[') {
        return Ok(Backing::Kernel(text.into_owned()));
    }
    if text.starts_with("anon_inode:") || text.starts_with("socket:") {
        return refuse("memory of a kernel object");
    }
    if text.starts_with("/SYSV") {
        return Err(Refusal::SharedSegment { id: head.inode });
    }
    file(bare.starts_with(b"/memfd:") && bare.len() != head.name.len())
}

/// The path that `maps` shows for shared anonymous memory.
pub(crate) const ZERO: &str = "/dev/zero (deleted)";

/// A process's memory mappings and the files that back them.
#[derive(Debug, Clone, Default)]
pub struct Maps {
    /// The process's mappings, in ascending order of address.
    ///
    /// Their `guards` fields are provisional, because `smaps` does not locate guard regions
    /// (`MADV_GUARD_INSTALL`). If a mapping may contain such regions, `guards` covers the whole mapping until
    /// a later scan finds them.
    pub mappings: Vec<Mapping>,
    /// The files that back the mappings.
    pub files: Vec<MappedFile>,
}

/// Reads the address space of a process.
///
/// # Errors
/// A [`Refusal`] if the process has memory that cannot be recreated elsewhere.
pub fn read(tid: Pid) -> Result<Maps, Error> {
    const STEP: &str = "reading mappings";
    let mut lines = BufReader::with_capacity(64 << 10, File::open(format!("/proc/{tid}/smaps")).step(STEP)?);
    let mut maps = Maps::default();
    let mut line = Vec::new();

    loop {
        line.clear();
        if lines.read_until(b'\n', &mut line).step(STEP)? == 0 {
            return Ok(maps);
        }
        let text = line.strip_suffix(b"\n").unwrap_or(&line);
        if let Some(head) = MapsEntry::parse(text) {
            if head.name == b"[vsyscall]" {
                // Always the last mapping, and at the same address on every machine.
                return Ok(maps);
            }
            let name = &head.path(tid).step(STEP)?;
            maps.add(&MapsEntry { name, ..head })?;
        } else if let Ok(text) = std::str::from_utf8(text) {
            if let Some(names) = text.strip_prefix("VmFlags:") {
                maps.note_flags(names)?;
            } else if let (Some((name, value)), Some(mapping)) =
                (text.split_once(':'), maps.mappings.last_mut())
            {
                match name {
                    "ProtectionKey" => mapping.key = value.trim().parse().unwrap_or_default(),
                    "Shared_Clean" | "Shared_Dirty"
                        if value.trim() != "0 kB" && matches!(mapping.content, Content::Anonymous { .. }) =>
                    {
                        mapping.flags |= flags::INHERITED;
                    }
                    "Anonymous" | "Swap" => mapping.written |= value.trim() != "0 kB",
                    _ => {}
                }
            }
        }
    }
}

impl Maps {
    fn add(&mut self, head: &MapsEntry<'_>) -> Result<(), Refusal> {
        let shared = head.is_shared;
        let content = match backing_of(head)? {
            Backing::Anonymous(name) => Content::Anonymous { name },
            Backing::Kernel(name) => Content::Kernel { name },
            Backing::File(file) => Content::File {
                file: self.file(file),
                offset: head.offset,
                shared,
            },
        };

        self.mappings.push(Mapping {
            span: Span {
                start: head.range.start,
                end: head.range.end,
            },
            protection: head.protection,
            flags: 0,
            key: 0,
            memory_policy: None,
            written: false,
            content,
            guards: Vec::new(),
        });
        Ok(())
    }

    /// Returns the index of `file` in the list of mapped files, adding it if it is new.
    pub fn file(&mut self, file: MappedFile) -> u32 {
        let is_same = |known: &MappedFile| (known.device, known.inode) == (file.device, file.inode);
        let index = self.files.iter().position(is_same).unwrap_or_else(|| {
            self.files.push(file);
            self.files.len() - 1
        });
        index as u32
    }

    /// Applies a `VmFlags` line to the most recently added mapping.
    fn note_flags(&mut self, names: &str) -> Result<(), Refusal> {
        let Some(mapping) = self.mappings.last_mut() else {
            return Ok(());
        };

        let has = |wanted: &str| names.split_ascii_whitespace().any(|name| name == wanted);
        let kept = NAMES.iter().filter(|(name, _)| has(name));
        mapping.flags |= kept.fold(0, |flags, (_, flag)| flags | flag);
        if mapping.is_private() && (has("gu") || !*FLAGS_GUARDS) {
            mapping.guards = vec![mapping.span];
        }

        let is_known = |name: &&str| DERIVED.contains(name) || NAMES.iter().any(|(known, _)| known == name);
        let unknown = names.split_ascii_whitespace().find(|name| !is_known(name));
        if let Some(name) = unknown.filter(|_| !mapping.is_kernel()) {
            let place = match mapping.content {
                Content::File { file, .. } => {
                    String::from_utf8_lossy(&self.files[file as usize].path).into_owned()
                }
                _ => format!("address {:#x}", mapping.span.start),
            };
            return Err(Refusal::State(match name {
                "um" | "ui" => rows::USERFAULTFD.refusal(place),
                "ss" => rows::KERNEL_MEMORY.refusal("a shadow stack"),
                "mt" => rows::KERNEL_MEMORY.refusal(format!("{place}, with memory tags (MTE)")),
                "io" | "pf" => rows::KERNEL_MEMORY.refusal(place),
                _ => rows::KERNEL_MEMORY.refusal(format!("{place}, flag `{name}`")),
            }));
        }

        if let Content::File { file, shared, .. } = mapping.content
            && let Some(file) = self.files.get_mut(file as usize)
        {
            file.writable |= shared && has("mw");
        }
        Ok(())
    }
}

/// Returns the address range of a process's vDSO.
pub(crate) fn vdso_of(tid: Pid) -> io::Result<Option<Span>> {
    Ok(proc::Maps::of(tid)?.vdso().map(|range| Span {
        start: range.start,
        end: range.end,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(line: &str) -> Result<Backing, Refusal> {
        let head = MapsEntry::parse(line.as_bytes()).expect("a head");
        backing_of(&head)
    }

    #[test]
    fn header_lines_are_recognized() {
        for line in ["Size:                 16 kB", "VmFlags: rd mr", "Rss:  0 kB", ""] {
            assert!(MapsEntry::parse(line.as_bytes()).is_none(), "{line}");
        }
        let line = b"7f71a6910000-7f71a6914000 r-xp 00001000 08:01 77   /a b\xe9 (deleted)";
        let head = MapsEntry::parse(line).unwrap();
        let numbers = (head.range.start, head.offset, head.device, head.inode);
        assert_eq!(numbers, (0x7f71_a691_0000, 4096, (8, 1), 77));
        let Ok(Backing::File(file)) = backing_of(&head) else {
            panic!("no file");
        };
        assert!(file.deleted && !file.memory);
        assert_eq!(file.path, b"/a b\xe9");
    }

    #[test]
    fn an_unknown_flag_is_refused_by_name() {
        let mut maps = Maps::default();
        maps.add(&MapsEntry::parse(b"1000-2000 rw-p 00000000 00:00 0").unwrap())
            .unwrap();
        assert_eq!(maps.note_flags(" rd wr mr mw me ac lo lf"), Ok(()));
        // Before Linux 5.15, every executable has `MAP_DENYWRITE`.
        assert_eq!(maps.note_flags(" rd ex mr mw me dw sd"), Ok(()));
        let refusal = maps.note_flags(" rd wr zz").unwrap_err().to_string();
        assert!(refusal.ends_with("address 0x1000, flag `zz`"), "{refusal}");
    }

    #[test]
    fn anonymous_memory_is_recognized() {
        let is_memory = |line| matches!(shown(line), Ok(Backing::File(MappedFile { memory: true, .. })));
        let is_refused = |line| shown(line).is_err();
        assert!(matches!(
            shown("1000-2000 rw-p 00000000 00:00 0 [anon:pool]"),
            Ok(Backing::Anonymous(Some(name))) if name == "pool"
        ));
        assert!(is_memory("1000-2000 rw-s 00000000 00:01 5 /memfd:x y (deleted)"));
        assert!(is_memory("1000-2000 rw-s 0 00:01 5 /dev/zero (deleted)"));
        assert!(!is_memory("1000-2000 rw-s 0 08:01 5 /memfd:x"));
        assert!(is_refused("1000-2000 rw-s 0 00:01 5 /[aio] (deleted)"));
        assert!(is_refused("1000-2000 rw-s 0 00:01 5 anon_inode:[io_uring]"));
        assert!(is_refused("1000-2000 rw-s 0 00:01 5 /SYSV00000000 (deleted)"));
    }

    /// A process's mappings are parsed correctly. The test uses an idle child, because `smaps` takes several
    /// reads and the mappings must not change in between.
    #[test]
    fn mappings_of_a_process_are_read() {
        use std::io::{BufRead, Write};
        let mut child = std::process::Command::new("cat")
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        // Once `cat` echoes, it has started and is waiting for input.
        child.stdin.as_mut().unwrap().write_all(b"begun\n").unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        output.read_line(&mut String::new()).unwrap();
        let pid = child.id();
        let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap();
        let maps = read(Pid::new(pid));
        drop(child.stdin.take());
        child.wait().unwrap();

        let Maps { mappings, files } = maps.unwrap();
        let stack = mappings
            .iter()
            .find(|mapping| mapping.flags & flags::GROWS_DOWN != 0);
        let stack = stack.expect("a stack");
        assert_eq!(stack.protection, (libc::PROT_READ | libc::PROT_WRITE) as u32);
        assert!(mappings.iter().any(Mapping::is_kernel));
        assert!(
            mappings
                .windows(2)
                .all(|pair| pair[0].span.end <= pair[1].span.start)
        );
        let program = program.as_os_str().as_encoded_bytes();
        assert!(files.iter().any(|file| file.path == program));
    }
}
