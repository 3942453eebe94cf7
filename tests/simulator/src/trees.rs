//! Makes the tree on which a run starts.

use std::collections::VecDeque;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::kernel::NAMES;
use crate::workdays::{FIXED, LARGE, PACKAGES};
use crate::{page_bytes, pages};

/// Home prefetches nothing about a file until its ctime is this old, and nothing can set that.
const AGE_MIN: Duration = Duration::from_millis(3050);

/// Number of trees that age at the same time, multiplied by the page size.
const STOCK_BYTES: usize = 256 * 4096;

/// The files and their sizes in pages. With 4K pages, home sends the first two with their `open`, and the last has three chunks.
const FILES: [(&str, usize); 6] = [
    ("a", 2),
    ("d/a", 1),
    ("b", 10),
    ("d/b", 3),
    ("d/c", 0),
    ("d/e/a", 36),
];

/// The stocks of small trees, and of the large ones that a few runs need.
#[derive(Default)]
pub struct Trees([VecDeque<(TempDir, Instant)>; 2]);

impl Trees {
    pub fn take(&mut self, is_large: bool) -> TempDir {
        let stock = &mut self.0[usize::from(is_large)];
        while stock.len() < STOCK_BYTES / page_bytes() / if is_large { 10 } else { 1 } {
            let tree = make();
            is_large.then(|| enlarge(tree.path()));
            stock.push_back((tree, Instant::now()));
        }
        let (tree, made) = stock.pop_front().expect("a stock");
        std::thread::sleep(AGE_MIN.saturating_sub(made.elapsed()));
        tree
    }
}

fn enlarge(tree: &Path) {
    let packages = NAMES.map(|name| tree.join(PACKAGES).join(name));
    let large = tree.join(LARGE);
    let mut tags = 10..;
    for directory in packages.iter().chain([&large]) {
        fs::create_dir_all(directory).expect("a directory");
        for (name, tag) in NAMES.iter().zip(&mut tags) {
            fs::write(directory.join(name), pages(tag, 1)).expect("a file");
        }
    }

    // The oracle ignores these names.
    fs::write(large.join(".filler"), []).expect("a file");
    for number in 0..200 {
        fs::hard_link(large.join(".filler"), large.join(format!(".{number}"))).expect("a link");
    }
    fs::create_dir(tree.join(FIXED)).expect("a directory");
}

fn make() -> TempDir {
    let tree = tempfile::tempdir().expect("a temporary directory");
    fs::create_dir_all(tree.path().join("d/e")).expect("a directory");
    for (tag, (path, count)) in (1..).zip(FILES) {
        fs::write(tree.path().join(path), pages(tag, count)).expect("a file");
        // The file service clears the umask.
        fs::set_permissions(tree.path().join(path), fs::Permissions::from_mode(0o644)).expect("a file");
    }
    std::os::unix::fs::symlink("1", tree.path().join("d/e/b")).expect("a link");
    tree
}
