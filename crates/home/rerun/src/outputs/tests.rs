//! Tests which changes of a simulated program allow a rerun, and what happens to its files.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::SystemTime;

use afield_linux::Pid;
use rustix::fs::OFlags;

use super::{Tracker, TrackingLayer, set_aside};
use crate::testing::{Change, Program, tree};
use crate::{EffectJournal, Policy};

struct Run {
    program: Program,
    tracker: Arc<Tracker>,
}

impl Run {
    fn new(is_build_step: bool) -> Self {
        let policy = Policy {
            automatic: true,
            retries: 0,
            store: None,
        };
        let tracker = Arc::new(Tracker::new(
            EffectJournal::create(&policy, is_build_step, |file| file).unwrap(),
        ));
        let shared = Arc::clone(&tracker);
        let program = Program::new(TrackingLayer(move |_: Pid| Some(Arc::clone(&shared))));
        Self { program, tracker }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.program.root.join(name)
    }

    /// Loses the run while it is writing `open`.
    fn lose_while_writing(&self, open: &str) {
        let handle = self.program.write(open, OFlags::TRUNC).unwrap();
        self.tracker.note_loss();
        drop(handle);
    }

    /// Returns the directory of the saved files, or the reason against a rerun.
    fn recover(&self) -> Result<Option<PathBuf>, String> {
        let journal = self.tracker.journal();
        let saved = set_aside(journal, Some(&self.program.root.with_file_name("store")));
        journal.obstacle().map_or(Ok(saved), Err)
    }

    #[track_caller]
    fn expect_refusal(&self, reason: &str) {
        let before = tree(&self.program.root);
        let refusal = self.recover().unwrap_err();
        assert!(refusal.contains(reason), "{refusal}");
        assert_eq!(tree(&self.program.root), before);
    }

    fn is_outdated(&self, name: &str) -> bool {
        self.path(name).metadata().unwrap().modified().unwrap() == SystemTime::UNIX_EPOCH
    }
}

#[test]
fn an_unfinished_new_file_is_saved() {
    let run = Run::new(false);
    let unnamed = run.program.write("e", OFlags::TRUNC).unwrap();
    run.program.change(Change::Unlink, "e", "").unwrap();
    drop(unnamed);
    run.program.change(Change::MakeDirectory, "d", "").unwrap_err();
    run.lose_while_writing("c");

    let saved = run.recover().unwrap().unwrap();
    assert_eq!(fs::read(saved.join("1-c")).unwrap(), b"new");
    assert!(!run.path("c").exists());
}

#[test]
fn any_other_change_of_an_ordinary_program_rules_out_a_rerun() {
    for (change, path, reason) in [
        (Change::Replace, "c", "it has written"),
        (Change::Replace, "a", "it has overwritten"),
        (Change::Unlink, "a", "it has removed"),
        (Change::MakeDirectory, "c", "it has created"),
        (Change::Symlink, "c", "it has created"),
        (Change::Link, "a", "it has created"),
        (Change::Rename, "a", "it has renamed"),
        (Change::SetMode, "a", "it has modified"),
        (Change::Truncate, "a", "it has modified"),
        (Change::WriteInPlace, "a", "it has modified"),
        (Change::Append, "a", "it has appended to"),
    ] {
        let run = Run::new(false);
        run.program.change(change, path, "e").unwrap();
        run.lose_while_writing("open");
        run.expect_refusal(reason);
    }
}

#[test]
fn a_file_that_another_process_has_touched_stays() {
    for is_build_step in [false, true] {
        for script in ["echo mine >> c", "sed -i s/new/own/ c"] {
            let run = Run::new(is_build_step);
            run.lose_while_writing("c");
            let edit = Command::new("sh")
                .args(["-c", script])
                .current_dir(run.path(""))
                .status();
            assert!(edit.unwrap().success());
            run.expect_refusal("another process has changed");
        }
    }

    let run = Run::new(false);
    run.lose_while_writing("c");
    fs::hard_link(run.path("c"), run.path("e")).unwrap();
    run.expect_refusal("another process has changed");
}

#[test]
fn a_file_that_another_process_has_open_stays() {
    let run = Run::new(false);
    run.lose_while_writing("c");
    let file = fs::File::open(run.path("c")).unwrap();
    let mut reader = Command::new("cat")
        .stdin(Stdio::piped())
        .stderr(file)
        .spawn()
        .unwrap();

    run.expect_refusal(" is using ");
    reader.wait().unwrap();
}

#[test]
fn a_build_step_leaves_no_temporary_file_and_no_output_that_looks_finished() {
    let run = Run::new(true);
    fs::write(run.path("old.o"), "old").unwrap();
    for (change, path, other) in [
        (Change::Replace, "ccAb3xYz.s", ""),
        (Change::MakeDirectory, "rmetaAb3xYz", ""),
        (Change::Replace, "rmetaAb3xYz/full.rmeta", ""),
        (Change::Rename, "rmetaAb3xYz/full.rmeta", "libx.rmeta"),
        (Change::Replace, "rmetaAb3xYz/stub", ""),
        (Change::Unlink, "old.o", ""),
        (Change::Replace, "a", ""),
        (Change::Unlink, "b", ""),
    ] {
        run.program.change(change, path, other).unwrap();
    }
    run.lose_while_writing("b");

    assert_eq!(run.recover(), Ok(None));
    let left: Vec<_> = tree(&run.program.root).into_keys().collect();
    assert_eq!(
        left,
        ["a", "b", "d", "d/a", "libx.rmeta"].map(|name| run.path(name))
    );
    assert_eq!(
        ["a", "b", "libx.rmeta"].map(|name| run.is_outdated(name)),
        [true, true, false]
    );
}

#[test]
fn a_build_step_that_does_what_compilers_do_not_is_ordinary() {
    for (change, path, reason) in [
        (Change::Unlink, "a", "it has removed"),
        (Change::Rename, "a", "it has renamed"),
        (Change::Append, "a", "it has appended to"),
        (Change::Append, "c", "it has appended to"),
        (Change::WriteInPlace, "a", "it has modified"),
        (Change::SetMode, "a", "it has modified"),
    ] {
        let run = Run::new(true);
        run.program.change(Change::Replace, "result", "").unwrap();
        run.program.change(change, path, "e").unwrap();
        run.expect_refusal(reason);
    }
}

/// Whatever a program has done, the preparation for a rerun brings nothing back and destroys nothing.
#[test]
fn no_contents_appear_or_vanish() {
    let contents = |run: &Run| {
        let files = tree(run.program.root.parent().unwrap()).into_keys();
        let files = files.filter(|path| !path.ends_with("index"));
        let mut all: Vec<_> = files.filter_map(|path| fs::read(path).ok()).collect();
        all.sort();
        all
    };

    // These seeds give few changes, so that many runs stay repeatable.
    for seed in (0..300).map(|number| number * 80) {
        let run = Run::new(seed % 160 == 0);
        run.program.change_randomly(seed, |_| ());
        run.lose_while_writing("ccAb3xYz.s");
        let before = contents(&run);
        println!("{:?}", run.recover());
        assert_eq!(contents(&run), before);
    }
}
