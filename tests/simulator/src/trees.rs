//! Makes the tree on which a run starts.

use std::collections::VecDeque;
use std::fs;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::{page_bytes, pages};

/// Home prefetches nothing about a file until its ctime is this old, and nothing can set that.
const AGE_MIN: Duration = Duration::from_millis(3050);

/// Number of trees that age at the same time, multiplied by the page size.
const STOCK_BYTES: usize = 200 * 4096;

/// The files and their sizes in pages. With 4K pages, home sends the first two with their `open`, and the last has three chunks.
const FILES: [(&str, usize); 6] = [
    ("a", 2),
    ("d/a", 1),
    ("b", 10),
    ("d/b", 3),
    ("d/c", 0),
    ("d/e/a", 36),
];

#[derive(Default)]
pub struct Trees(VecDeque<(TempDir, Instant)>);

impl Trees {
    pub fn take(&mut self) -> TempDir {
        while self.0.len() < STOCK_BYTES / page_bytes() {
            self.0.push_back((make(), Instant::now()));
        }
        let (tree, made) = self.0.pop_front().expect("a stock");
        std::thread::sleep(AGE_MIN.saturating_sub(made.elapsed()));
        tree
    }
}

fn make() -> TempDir {
    let tree = tempfile::tempdir().expect("a temporary directory");
    fs::create_dir_all(tree.path().join("d/e")).expect("a directory");
    for (tag, (path, count)) in (1..).zip(FILES) {
        fs::write(tree.path().join(path), pages(tag, count)).expect("a file");
    }
    std::os::unix::fs::symlink("1", tree.path().join("d/e/b")).expect("a link");
    tree
}
