//! Temporary installations for tests.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use afield_archives::Source;

use crate::{Archive, Installers};

pub struct Tree(tempfile::TempDir);

impl Tree {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub fn path(&self, relative: &str) -> PathBuf {
        self.0.path().join(relative)
    }

    fn vacate(&self, relative: &str) -> PathBuf {
        let path = self.path(relative);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        if path.exists() {
            fs::remove_file(&path).unwrap();
        }
        path
    }

    pub fn write(&self, relative: &str, contents: impl AsRef<[u8]>) -> PathBuf {
        let path = self.vacate(relative);
        fs::write(&path, contents).unwrap();
        path
    }

    pub fn link(&self, relative: &str, target: &str) -> PathBuf {
        let path = self.vacate(relative);
        std::os::unix::fs::symlink(target, &path).unwrap();
        path
    }

    /// Looks a file up, with a fresh cache and no listed names.
    pub fn archive(&self, relative: &str) -> Option<Arc<Archive>> {
        Installers::default().archive_of(&self.path(relative), &BTreeSet::new())
    }

    /// Checks that `file` keeps its archive if `record` has a byte-order mark and CRLF, and that no mutation of the record breaks the
    /// promises of [`Archive`].
    pub fn fuzz(&self, record: &str, root: &str, file: &str) {
        let good = fs::read_to_string(self.path(record)).unwrap();
        let clean = self.archive(file).unwrap();
        self.write(record, format!("\u{feff}{}", good.replace('\n', "\r\n")));
        assert_eq!(self.archive(file), Some(clean));

        let hostile = good.replace("lib", "../lib").replace("bin/", "/bin/");
        afield_fuzz::run(&[good.clone().into(), hostile.into()], |_, bytes| {
            self.write(record, bytes);
            if let Some(archive) = self.archive(file) {
                check(&archive, &self.path(root), &self.path(file));
            }
        });
        self.write(record, good);
    }
}

pub fn check(archive: &Archive, root: &Path, file: &Path) {
    assert!(archive.files.iter().any(|member| member == file));
    assert!(!archive.name.contains(char::is_control));
    assert!(matches!(archive.source, Source::Address(_)));
    for member in &archive.files {
        assert!(member.starts_with(root) && archive.contains(member));
        assert!(member.components().all(|part| part != Component::ParentDir));
    }
}

pub fn address(text: &str) -> Source {
    Source::Address(text.into())
}
