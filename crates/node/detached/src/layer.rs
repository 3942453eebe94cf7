//! Finds the changes in a snapshot's layer, which is the upper directory of an overlay.
//!
//! A removal counts only for the entries that the snapshot has, so an opaque directory never removes files that home has made since.
//! A file that was only opened for writing, or touched, is no change.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use afield_content_cache::tree::entries;
use afield_snapshot::calls::Piece;
use afield_snapshot::changes::{Change, Outcome, Settled};
use afield_snapshot::tree::{contents, hash_chunks};
use afield_snapshot::{BYTECODE, Entry, Kind, OWN_DIRECTORY, RawPath, Stamp};

use crate::log::Log;
use crate::store::{History, Snapshot};
use crate::tree::Tree;
use crate::{About, Result, builds};

/// Home's last settlement of a path.
#[derive(Default)]
struct Record {
    /// The version that was last dealt with.
    version: Option<Stamp>,
    /// Takes the place of the snapshot's entry.
    base: Option<Option<Entry>>,
    moved_to: Option<RawPath>,
    /// Whether the layer's file was deleted afterwards.
    is_final: bool,
}

pub struct Layer<'a> {
    snapshot: &'a Snapshot,
    builds: Vec<RawPath>,
}

/// The paths that home has settled, each with whether the snapshot was closed by then.
pub fn settlements(snapshot: &Snapshot) -> Result<Log<(Settled, bool)>> {
    Log::open(snapshot.path("settled"))
}

impl<'a> Layer<'a> {
    pub fn of(snapshot: &'a Snapshot) -> Result<Self> {
        let builds = snapshot.header()?.scope.builds;
        Ok(Self { snapshot, builds })
    }

    /// Returns where the node has the jobs' version of `path`.
    pub fn locate(&self, path: &RawPath) -> PathBuf {
        let in_build = self.builds.iter().enumerate().find_map(|(index, build)| {
            let inner = path.strip_prefix(&**build).ok()?;
            Some(builds::copy_of(self.snapshot, index).join(inner))
        });
        in_build.unwrap_or_else(|| self.snapshot.path("layer").join(path.inner()))
    }

    pub fn changes(&self, history: &History) -> Result<Vec<Change>> {
        if !self.snapshot.has_layer() {
            return Ok(Vec::new());
        }

        let mut records = HashMap::<PathBuf, Record>::new();
        for (settled, is_final) in settlements(self.snapshot)?.read()? {
            let record = records.entry(settled.path.0).or_default();
            (record.version, record.is_final) = (settled.version, is_final);
            match settled.outcome {
                Outcome::Applied(entry) => record.base = Some(entry),
                Outcome::Moved(place) => record.moved_to = Some(place),
                Outcome::Unapplied => {}
            }
        }

        let mut search = Search {
            layer: self,
            tree: Tree::of(self.snapshot)?,
            history,
            records,
            found: Vec::new(),
        };
        let root = search.tree.root.clone();
        search.directory(Path::new("/"), Some(&root), false)?;
        search.builds()?;
        search.fetched_and_removed();

        // A journal is useless without its database, even if that is unchanged.
        let mut found = search.found;
        let families =
            HashSet::<PathBuf>::from_iter(found.iter().filter(|it| it.is_pending).map(Change::family));
        found.retain_mut(|change| {
            change.is_pending |= change.bytes() > 0 && families.contains(&change.family());
            change.is_pending || change.is_directory()
        });
        found.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(found)
    }

    pub fn read(&self, piece: &Piece) -> Result<Option<(Entry, Vec<u8>)>> {
        let path = self.locate(&piece.path);
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let file = match File::options().read(true).custom_flags(flags).open(&path) {
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::ENOENT | libc::ENXIO | libc::ELOOP | libc::ENOTDIR)
                ) =>
            {
                return Ok(None);
            }
            file => file.at(&path)?,
        };

        let status = file.metadata().at(&path)?;
        let mut data = vec![0; status.len().saturating_sub(piece.offset).min(piece.length_max) as usize];
        match file.read_exact_at(&mut data, piece.offset) {
            _ if !status.is_file() => Ok(None),
            // A job has truncated the file.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(None),
            read => read
                .at(&path)
                .map(|()| Some((Entry::new(Kind::File(None), &status), data))),
        }
    }

    /// Deletes a file that home has settled for good.
    pub fn delete(&self, settled: &Settled) -> Result<()> {
        let path = self.locate(&settled.path);
        let is_it = |file: Metadata| file.is_file() && Some(file.ino()) == settled.version.map(|it| it.inode);
        match path
            .symlink_metadata()
            .is_ok_and(is_it)
            .then(|| fs::remove_file(&path))
        {
            // It goes with the whole layer.
            Some(Err(error)) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
            removed => removed.unwrap_or(Ok(())).at(&path),
        }
    }
}

struct Search<'a> {
    layer: &'a Layer<'a>,
    tree: Tree,
    history: &'a History,
    /// The records that the search has not reached yet.
    records: HashMap<PathBuf, Record>,
    found: Vec<Change>,
}

impl Search<'_> {
    /// `old` is the snapshot's directory at `path`, if it has one.
    fn directory(&mut self, path: &Path, old: Option<&Entry>, is_opaque: bool) -> Result<()> {
        let place = self.layer.locate(&path.into());
        let is_opaque = is_opaque || has_opaque_mark(&place);

        let places = entries(&place).at(&place)?;
        for (place, name) in places.iter().filter_map(|it| Some((it, it.file_name()?))) {
            let child = path.join(name);
            let is_build = self.layer.builds.iter().any(|build| **build == child);
            if name == BYTECODE || child == Path::new(OWN_DIRECTORY) || is_build {
                continue;
            }

            let listed = old.and_then(|old| self.tree.child(path, old, name).ok().flatten());
            let old = listed.map(|it| self.tree.fixed(&child, &it).unwrap_or(it));
            match place.symlink_metadata() {
                // A running job has removed it just now.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                file => self.entry(&child, place, &file.at(place)?, old, is_opaque)?,
            }
        }

        if let Some(old) = old.filter(|_| is_opaque) {
            for (child, old) in self.tree.known_children(path, old) {
                if self
                    .layer
                    .locate(&child.as_path().into())
                    .symlink_metadata()
                    .is_err()
                {
                    self.removed(&child, Some(old));
                }
            }
        }
        Ok(())
    }

    fn entry(
        &mut self,
        path: &Path,
        place: &Path,
        file: &Metadata,
        old: Option<Entry>,
        is_opaque: bool,
    ) -> Result<()> {
        if file.file_type().is_char_device() {
            self.removed(path, old);
            return Ok(());
        }
        let Some(new) = self.describe(place, file)? else {
            return Ok(());
        };

        match (new.is_directory(), old.as_ref().filter(|it| it.is_directory())) {
            (true, directory) => self.directory(path, directory, is_opaque)?,
            (false, Some(directory)) => self.emptied(path, directory),
            (false, None) => {}
        }
        self.add(path, Some(new), old, place);
        Ok(())
    }

    /// Returns `None` for what cannot be a result, or cannot be read while jobs are running.
    fn describe(&self, place: &Path, file: &Metadata) -> Result<Option<Entry>> {
        let (kind, needed) = match file.file_type() {
            kind if kind.is_dir() => (Kind::UNLISTED, 0o500),
            kind if kind.is_file() => (Kind::File(None), 0o400),
            kind if kind.is_symlink() => match place.read_link() {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                target => (Kind::Link(target.at(place)?.into()), 0),
            },
            _ => return Ok(None),
        };

        if file.mode() & needed == needed {
            return Ok(Some(Entry::new(kind, file)));
        }
        if self.history.unfinished().next().is_some() {
            return Ok(None);
        }
        fs::set_permissions(place, Permissions::from_mode(file.mode() | needed)).at(place)?;
        Ok(Some(Entry::new(kind, &place.symlink_metadata().at(place)?)))
    }

    fn emptied(&mut self, path: &Path, directory: &Entry) {
        for (child, old) in self.tree.known_children(path, directory) {
            self.removed(&child, Some(old));
        }
    }

    fn removed(&mut self, path: &Path, old: Option<Entry>) {
        if path.ends_with(BYTECODE) {
            return;
        }
        if let Some(directory) = old.as_ref().filter(|it| it.is_directory()) {
            self.emptied(path, directory);
        }
        self.add(path, None, old, path);
    }

    /// Lists a path, whose `new` version is at `place`.
    fn add(&mut self, path: &Path, new: Option<Entry>, old: Option<Entry>, place: &Path) {
        let record = self.records.remove(path);
        let mut change = Change {
            path: path.into(),
            new,
            is_refetched: old.is_none() && record.as_ref().is_some_and(|it| it.base.is_some()),
            base: record.as_ref().and_then(|it| it.base.clone()).unwrap_or(old),
            moved_to: record.as_ref().and_then(|it| it.moved_to.clone()),
            is_pending: false,
        };

        let is_final = record.as_ref().is_some_and(|it| it.is_final);
        let is_settled = is_final || record.is_some_and(|it| it.version == change.version());
        change.is_pending =
            !is_settled && !self.history.placeholders.contains(path) && differs(&change, place);
        if change.is_directory() || !is_final {
            self.found.push(change);
        }
    }

    fn builds(&mut self) -> Result<()> {
        let (layer, copied_ns) = (self.layer, builds::copied_ns(self.layer.snapshot)?);
        for build in &layer.builds {
            let top = layer.locate(build);
            builds::walk(&top, &mut |place, file| {
                let is_changed = !file.is_dir() && Stamp::of(file).changed_ns > copied_ns;
                if is_changed && let Some(new) = self.describe(place, file)? {
                    self.add(
                        &build.join(place.strip_prefix(&top).unwrap_or(place)),
                        Some(new),
                        None,
                        place,
                    );
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Adds the journals that home has fetched from a running job, which has removed them since. They would damage their database.
    /// Home keeps any other such file: a checkpoint may have been fetched for just that reason.
    fn fetched_and_removed(&mut self) {
        let is_journal = |path: &&PathBuf| afield_patterns::database_of(path, 0).is_some();
        for path in Vec::from_iter(self.records.keys().filter(is_journal).cloned()) {
            if self
                .layer
                .locate(&path.as_path().into())
                .symlink_metadata()
                .is_err()
            {
                self.add(&path, None, None, &path);
            }
        }
    }
}

fn has_opaque_mark(directory: &Path) -> bool {
    let mut value = [0; 1];
    rustix::fs::lgetxattr(directory, "user.overlay.opaque", &mut value[..]) == Ok(1) && value == *b"y"
}

fn differs(change: &Change, place: &Path) -> bool {
    let (Some(new), Some(base)) = (&change.new, &change.base) else {
        return change.new.is_some() || change.base.is_some();
    };
    match (&new.kind, &base.kind) {
        (Kind::Directory { .. }, Kind::Directory { .. }) => false,
        (Kind::Link(one), Kind::Link(other)) => one != other,
        (Kind::File(_), Kind::File(Some(blob)))
            if (new.stamp.size, new.mode) == (base.stamp.size, base.mode) =>
        {
            let hashed: io::Result<_> = File::open(place).and_then(hash_chunks);
            !hashed.is_ok_and(|(chunks, _)| contents(&chunks) == *blob)
        }
        _ => true,
    }
}
