//! Sends the modules that an installed Python module imports, when a guest's interpreter misses it.
//!
//! Home reads the import [`statements`] of the source, and follows them across all distributions and the standard library, in the order in
//! which Python will. That finds about 97 of 100 modules, and few that are not needed, so a job that uses a corner of a large
//! distribution gets only that corner. Each module brings
//!
//! * the listing of its package;
//! * its bytecode if that is current, or else its source;
//! * for an extension module, the start of the file and of the libraries that it needs.
//!
//! Files go by hash, however small. The node looks for them on its disk, and fetches the others in order, as its link allows.
//!
//! A module that is imported in another way, as by an extension module, misses and starts a search of its own. From the second such miss
//! in a package, its smallest other modules go too. A search that exceeds the budget continues when the guest reaches its end.
//! A miss on one distribution's entry points brings those of all.
//!
//! No atime changes. Like [`packages`](super::packages), this does not apply on shared file systems or with layers.

mod layout;
mod search;
mod statements;

use std::collections::{HashMap, HashSet};

use afield_abi::fuse::{Opcode, OpenRequest};
use afield_link::shortcuts::Shortcut;
use afield_loader::startup::{self, Access};

use self::layout::{ENTRY_POINTS, Form, Installation, METADATA_SUFFIX};
use self::search::Search;
use self::statements::Name;
use super::round::Round;
use super::{PAYLOAD_BYTES, PrefetchBatch, Prefetcher, Program, RECENT_MAX, SHARED_FLAGS};
use crate::files::READING;
use crate::files::decode::RequestCursor;

/// Maximum number of names that a search has yet to try.
const PENDING_MAX: usize = 1 << 16;

/// Number of unforeseen imports from a package at which its other modules are sent.
const MISSES_MIN: usize = 2;

/// The files that the C library reads for an interpreter's locale and time zone.
const LOCALE_FILES: [&str; 3] = [
    "/usr/share/locale/locale.alias",
    "/usr/lib/locale/C.utf8/LC_CTYPE",
    "/etc/localtime",
];

/// The state that outlasts a search in a session.
#[derive(Debug, Default)]
pub(super) struct Imports {
    /// The names that the last unfinished search has not tried, with the next at the end.
    unfinished: Option<(Installation, Vec<Name>)>,
    /// The number of unforeseen imports by directory.
    misses: HashMap<u64, usize>,
    /// The files that have been sent as neighbours. Unlike for other open files, what they import has not.
    unfollowed: HashSet<u64>,
    /// The roots whose attributes have been sent.
    listed_roots: HashSet<u64>,
}

impl Imports {
    /// Bounds the tables. One search adds little to them.
    fn trim(&mut self) {
        if self.misses.len() + self.unfollowed.len() + self.listed_roots.len() >= RECENT_MAX {
            *self = Self::default();
        }
    }

    /// Returns the rest of the search that has stopped before `name`.
    fn resume(&mut self, installation: &Installation, name: &Name) -> Option<(Installation, Vec<Name>)> {
        // A miss in the standard library does not tell the environment.
        let is_within =
            |wider: &Installation| installation.roots.iter().all(|root| wider.roots.contains(root));
        self.unfinished
            .take_if(|(wider, pending)| is_within(wider) && pending.contains(name))
    }

    /// Counts an unforeseen import, and returns whether the other modules in `directory` are due.
    fn miss(&mut self, directory: u64) -> bool {
        let misses = self.misses.entry(directory).or_default();
        *misses += 1;
        *misses >= MISSES_MIN
    }
}

/// Returns whether this module, rather than a weaker guess, is to predict files like `path` for `program`.
pub(super) fn covers(program: &[u8], path: &[u8]) -> bool {
    let [program, path] = [program, path].map(|text| str::from_utf8(text).unwrap_or_default());
    layout::is_interpreter(program)
        && layout::split_root(path).is_some()
        && [".py", ".pyc", ".so"].iter().any(|suffix| path.ends_with(suffix))
}

/// Predicts the requests with which `program` starts after its libraries are loaded, if it is an interpreter. `libraries` are their paths.
pub(super) fn predict_start<'a>(program: &[u8], libraries: impl Iterator<Item = &'a [u8]>) -> Vec<Access> {
    let program = str::from_utf8(program).unwrap_or_default();
    let Some(installation) = Installation::of(program, "") else {
        return Vec::new();
    };

    let c_library = libraries.filter_map(|path| str::from_utf8(path).ok()?.strip_suffix("/libc.so.6"));
    let mut read: Vec<String> = c_library
        .map(|it| format!("{it}/gconv/gconv-modules.cache"))
        .collect();
    read.extend(LOCALE_FILES.map(Into::into));
    let mut found = Vec::new();
    for root in installation
        .roots
        .iter()
        .filter(|root| root.ends_with(layout::last_part(program)))
    {
        let directory = format!("{root}/encodings");
        found.push(format!("{root}/os.py"));
        for stem in ["__init__", "aliases", "utf_8"] {
            found.push(format!("{directory}/{stem}.py"));
            read.push(installation.bytecode(&directory, stem));
        }
    }
    startup::predict_uses(&found, &read)
}

impl Prefetcher {
    /// Records that another rule has sent the open of `inode`, without what that file may import.
    pub(super) fn note_unfollowed(&self, inode: u64) {
        let mut imports = self.imports.lock();
        imports.trim();
        imports.unfollowed.insert(inode);
    }

    /// Prefetches what follows if `request` is part of an import. Returns whether it is, so that no weaker guess is needed.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    pub(super) fn prefetch_imports<E>(
        &self,
        program: Option<&Program>,
        request: &[u8],
        send: &mut impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<bool, E> {
        let begin = || {
            let program = program?;
            let (path, opened) = self.missed_path(program, request)?;
            let (root, rest) = layout::split_root(&path)?;
            let installation = Installation::of(str::from_utf8(program).ok()?, root)?;
            let round = Round::new(self, Shortcut::Packages)?;
            self.imports.lock().trim();

            if matches!(rest.split_once('/'), Some((it, ENTRY_POINTS)) if it.ends_with(METADATA_SUFFIX)) {
                let mut search = Search::new(round, program, installation, Vec::new());
                search.send_entry_points(root);
                return Some((search, true));
            }

            let (name, form) = installation.module_at(rest)?;
            // `find_spec` makes this lookup too, when a program only tests whether a distribution is installed.
            if opened.is_none()
                && form == Form::Extension
                && !name.contains('.')
                && root.ends_with("-packages")
            {
                return None;
            }
            let resumed = self.imports.lock().resume(&installation, &name);
            let (installation, pending) = resumed.unwrap_or((installation, Vec::new()));
            let mut search = Search::new(round, program, installation, pending);
            let is_import = search.begin(&name, opened);
            Some((search, is_import))
        };
        let Some((mut search, is_import)) = begin() else {
            return Ok(false);
        };

        while is_import && search.step() {
            if search.round.answers.payload.len() >= PAYLOAD_BYTES {
                send(search.round.take_batch())?;
            }
        }
        if !search.pending.is_empty() {
            self.imports.lock().unfinished = Some((search.installation, search.pending));
        }
        search.round.finish(send).map(|()| is_import)
    }

    /// Returns the path that an interpreter's `request` opens for reading, with its inode ID, or at which it looks for bytecode,
    /// a package's first file or entry points.
    fn missed_path(&self, program: &Program, request: &[u8]) -> Option<(String, Option<u64>)> {
        str::from_utf8(program)
            .ok()
            .filter(|it| layout::is_interpreter(it))?;
        let mut request = RequestCursor::new(request).ok()?;
        let (inode, inodes) = (request.header.inode, &self.files.tree.inodes);
        let is_telling = |name: &&str| {
            name.ends_with(".pyc")
                || *name == ENTRY_POINTS
                || name.starts_with("__init__.") && name.ends_with(".so")
        };
        let entry = match Opcode::from_wire(request.header.opcode)? {
            Opcode::Lookup => Some(request.component().ok()?.to_str().ok().filter(is_telling)?),
            Opcode::Open if request.record::<OpenRequest>().ok()?.flags & !SHARED_FLAGS == 0 => None,
            _ => return None,
        };

        // A guest's `inotify` watch would see the opens.
        let is_plain = inodes
            .get(inode)
            .is_ok_and(|it| !it.is_shared() && !it.is_unwatchable());
        if self.is_off()
            || !is_plain
            || !inodes.chain.is_transparent()
            || self.files.cache.guest_watches.has(READING)
        {
            return None;
        }

        let path = String::from_utf8(self.path_of(inode)?.to_vec()).ok()?;
        Some(match entry {
            Some(entry) => (format!("{path}/{entry}"), None),
            None => (path, Some(inode)),
        })
    }
}
