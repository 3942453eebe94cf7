//! Tests of the copy-on-write store's on-disk format. The sample store is spelled out literally, and later
//! releases must be able to read it unchanged.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::files::Item;
use crate::journal::{CopyJournal, Snapshot};
use crate::store::in_tree;
use crate::{Conflict, Error, KeepOptions, ScratchStore, printable};

/// Test fixture: a directory and its copy-on-write store, in on-disk format version 1.
///
/// The store holds four changes: `edited` was modified, `old` was renamed to `new`, `added` was created, and
/// a file with a non-UTF-8 name was removed.
struct Sample {
    root: tempfile::TempDir,
    home: PathBuf,
    store: PathBuf,
}

fn original(path: &Path) -> String {
    let stat = Item::directory("/".as_ref()).unwrap().get(path).unwrap().stat;
    let [birth, mtime, ctime] =
        [stat.stx_btime, stat.stx_mtime, stat.stx_ctime].map(|time| [time.tv_sec, time.tv_nsec.into()]);
    let (device, inode) = ([stat.stx_dev_major, stat.stx_dev_minor], stat.stx_ino);
    let (mode, uid, gid, size) = (stat.stx_mode, stat.stx_uid, stat.stx_gid, stat.stx_size);
    let id = format!(r#""id":{{"device":{device:?},"inode":{inode},"birth":{birth:?}}}"#);
    let times = format!(r#""mtime":{mtime:?},"ctime":{ctime:?}"#);
    format!(r#""original":{{{id},"mode":{mode},"uid":{uid},"gid":{gid},"links":1,"size":{size},{times}}}"#)
}

fn initial(path: &Path) -> String {
    let stat = fs::metadata(path).unwrap();
    let (mode, uid, gid) = (stat.mode(), stat.uid(), stat.gid());
    format!(r#""initial":{{"mode":{mode},"uid":{uid},"gid":{gid},"xattrs":""}}"#)
}

impl Sample {
    fn new() -> Self {
        let root = tempfile::tempdir_in(std::env::temp_dir().canonicalize().unwrap()).unwrap();
        let (home, store) = (root.path().join("home"), root.path().join("store"));
        let stored = |path: &Path| store.join("layer").join(in_tree(path));
        for directory in [&home, &stored(&home), &store.join("layer/copies")] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(store.join("format"), "afield scratch 1\n").unwrap();
        fs::write(stored(&home.join("added")), "added\n").unwrap();
        let mut lines = Vec::new();
        for (number, from, to, text) in [(1, "edited", "edited", "after\n"), (2, "old", "new", "before\n")] {
            let (path, copy) = (home.join(from), store.join(format!("layer/copies/{number}")));
            fs::write(&path, "before\n").unwrap();
            fs::write(&copy, text).unwrap();
            // A copy keeps the mtime of its original. With another mtime, it counts as edited.
            let mtime = fs::metadata(&path).unwrap().modified().unwrap();
            fs::File::open(&copy).unwrap().set_modified(mtime).unwrap();
            fs::hard_link(&copy, stored(&home.join(to))).unwrap();
            let (original, initial) = (original(&path), initial(&copy));
            lines.push(format!(
                r#"{{"copy":{{"number":{number},"path":{path:?},{original},{initial}}}}}"#
            ));
            lines.push(format!(
                r#"{{"entry":{{"path":{path:?},{original},"hidden":true,"initial":null}}}}"#
            ));
        }
        let removed = home.join(OsStr::from_bytes(b"\xff"));
        fs::write(&removed, "").unwrap();
        let (bytes, snapshot) = (removed.as_os_str().as_bytes(), original(&removed));
        lines.push(format!(
            r#"{{"entry":{{"path":{bytes:?},{snapshot},"hidden":true,"initial":null}}}}"#
        ));
        for path in home.ancestors() {
            let (original, initial) = (original(path), initial(&stored(path)));
            lines.push(format!(
                r#"{{"entry":{{"path":{path:?},{original},"hidden":false,{initial}}}}}"#
            ));
        }
        lines.push(r#"{"touch":{"id":{"device":[0,0],"inode":1,"birth":[0,0]},"rewrite":true}}"#.to_owned());
        lines.push(r#"{"entry":{"path":"/cut short by a cra"#.to_owned());
        fs::write(store.join("layer/journal"), lines.join("\n")).unwrap();
        Self { root, home, store }
    }

    fn open(&self) -> ScratchStore {
        ScratchStore::open(&self.store, true).unwrap().unwrap()
    }

    fn listing(&self) -> Vec<String> {
        let changes = self.open().changes().unwrap();
        let name = |path: &Path| printable(path.strip_prefix(&self.home).unwrap());
        changes
            .iter()
            .map(|change| format!("{} {}", change.kind, name(&change.path)))
            .collect()
    }
}

#[test]
fn version_1_is_listed_and_kept() {
    let sample = Sample::new();
    let all = [
        "added added",
        "changed edited",
        "added new",
        "removed old",
        "removed \"\\xff\"",
    ];
    assert_eq!(sample.listing(), all);
    drop(ScratchStore::open_for_jobs(&sample.store).unwrap());
    assert_eq!(sample.listing(), all);
    let store = sample.open();
    assert!(
        store
            .diff(&store.changes().unwrap()[1])
            .unwrap()
            .ends_with("-before\n+after\n")
    );
    let inode = |name| fs::metadata(sample.home.join(name)).unwrap().ino();
    let renamed = inode("old");
    assert_eq!(
        store
            .keep(std::slice::from_ref(&sample.home), &KeepOptions::default())
            .unwrap()
            .changes
            .len(),
        5
    );
    assert_eq!(fs::read(sample.home.join("edited")).unwrap(), b"after\n");
    assert_eq!(inode("new"), renamed);
    assert_eq!(fs::read_dir(&sample.home).unwrap().count(), 3);
    assert!(ScratchStore::open(&sample.store, false).unwrap().is_none());
}

/// `samples/record` wrote this layer with release 0.1.
#[test]
fn a_released_layer_is_listed_and_kept() {
    let sample = Sample::new();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/samples/format-1.tar.gz");
    let mut tar = std::process::Command::new("tar");
    tar.args(["--no-same-owner", "-xpzf", archive, "-C"])
        .arg(sample.root.path());
    assert!(tar.status().unwrap().success());
    let (home, path) = (
        sample.root.path().join("tmp/sample/home"),
        sample.root.path().join("tmp/sample/store"),
    );

    // An archive cannot restore identities, ctimes or owners.
    let root = Item::directory(sample.root.path()).unwrap();
    let mut journal = String::new();
    for line in fs::read_to_string(path.join("layer/journal")).unwrap().lines() {
        let mut record: serde_json::Value = serde_json::from_str(line).unwrap();
        let fields = record.as_object_mut().unwrap().values_mut().next().unwrap();
        let file = crate::journal::stored_path::deserialize(&fields["path"]).unwrap();
        let now = serde_json::json!(Snapshot::of(&root.get(&file).unwrap().stat));
        for part in ["original", "initial"] {
            for key in ["id", "ctime", "uid", "gid"] {
                if let Some(value) = fields[part].get_mut(key) {
                    *value = now[key].clone();
                }
            }
        }
        journal += &format!("{record}\n");
    }
    fs::write(path.join("layer/journal"), journal).unwrap();

    let mut store = ScratchStore::open(&path, true).unwrap().unwrap();
    store.home = root;
    let name = |path: &Path| printable(path.strip_prefix("/tmp/sample/home").unwrap());
    let changes = store.changes().unwrap();
    let listing: Vec<_> = changes
        .iter()
        .map(|change| format!("{} {}", change.kind, name(&change.path)))
        .collect();
    assert_eq!(
        listing.join(", "),
        "added added, removed directory, removed directory/file, changed edited, removed gone, \
         removed gone/file, changed linked, changed mode, added moved, added moved/file, added new, \
         removed old, added symlink, removed \"\\xff\""
    );

    let stat = |name| fs::metadata(home.join(name)).unwrap();
    let renamed = stat("old").ino();
    store.keep(&[], &KeepOptions::default()).unwrap();
    let read = |name| fs::read_to_string(home.join(name)).unwrap();
    assert_eq!(
        ["added", "edited", "other", "moved/file", "symlink"].map(read),
        [
            "more\n",
            "edited\nmore\n",
            "linked\nmore\n",
            "directory/file\n",
            "old\n"
        ]
    );
    assert_eq!((stat("new").ino(), stat("mode").mode()), (renamed, 0o100600));
    assert_eq!(fs::read_dir(&home).unwrap().count(), 8);
}

#[test]
fn a_conflict_prevents_all_changes() {
    let sample = Sample::new();
    let edited = sample.home.join("edited");
    fs::write(&edited, "at home\n").unwrap();
    let result = sample
        .open()
        .keep(std::slice::from_ref(&sample.home), &KeepOptions::default());
    assert!(matches!(result, Err(Error::Conflicts(list)) if list == [(edited.clone(), Conflict::Changed)]));
    assert_eq!(
        sample
            .open()
            .discard(&[edited, sample.home.join("old")], false)
            .unwrap()
            .len(),
        3
    );
    assert_eq!(sample.listing(), ["added added", "removed \"\\xff\""]);
}

#[test]
fn other_directories_and_versions_are_left_alone() {
    let sample = Sample::new();
    assert!(matches!(
        ScratchStore::discard_all(&sample.home),
        Err(Error::NotAStore(_))
    ));
    fs::write(sample.store.join("format"), "afield scratch 2\n").unwrap();
    assert!(matches!(
        ScratchStore::discard_all(&sample.store),
        Err(Error::Version(..))
    ));
}

#[test]
fn a_damaged_journal_is_rejected_or_has_only_absolute_paths() {
    let text = fs::read(Sample::new().store.join("layer/journal")).unwrap();
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..500 {
        let position = random.usize(..text.len());
        assert!(CopyJournal::parse(&text[..position]).is_ok(), "cut at {position}");
        let mut damaged = text.clone();
        damaged[position] = random.u8(..);
        if let Ok(journal) = CopyJournal::parse(&damaged) {
            assert!(
                journal.entries().all(|entry| entry.path.is_absolute()),
                "damage at {position}"
            );
        }
    }
}
