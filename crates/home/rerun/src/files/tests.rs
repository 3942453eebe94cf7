//! Tests that log a simulated program's file changes and then roll them back.

use std::fs;
use std::sync::Arc;

use afield_linux::Pid;

use super::{
    Action, BackupStore, ChangeRecorder, LogDirectory, Plan, RecordingLayer, Step, Transaction, UndoError,
};
use crate::testing::{Change, Program, tree};

/// Returns a program that has just had a checkpoint, and its recorder.
fn checkpointed() -> (Program, Arc<ChangeRecorder>) {
    let recorder = Arc::new(ChangeRecorder::default());
    let shared = Arc::clone(&recorder);
    let program = Program::new(RecordingLayer(move |_: Pid| Some(Arc::clone(&shared))));
    recorder.switch_to(Some(LogDirectory::beside(&program.root).begin(1).unwrap()));
    (program, recorder)
}

impl Program {
    fn plan(&self) -> Result<Plan, UndoError> {
        Plan::for_checkpoint(&LogDirectory::beside(&self.root).open(1).unwrap(), &[])
    }
}

#[test]
fn a_restore_can_fail_at_any_step_and_be_repeated() {
    for seed in 0..400 {
        let (program, recorder) = checkpointed();
        let before = tree(&program.root);
        program.change_randomly(seed, |random| {
            // A checkpoint that never reaches the disk.
            if random.u8(..15) == 0 {
                recorder.switch_to(Some(LogDirectory::beside(&program.root).begin(2).unwrap()));
            }
        });
        let (after, steps) = (tree(&program.root), program.plan().unwrap().steps);

        // Files reach a store on another file system as copies.
        let store = match seed % 2 {
            0 => program.root.with_file_name("store"),
            _ => format!("/dev/shm/afield-undo-{}", std::process::id()).into(),
        };
        fs::create_dir(&store).unwrap();
        let mut transaction = Transaction::new(Some(BackupStore::new(store.clone())));
        transaction
            .apply(&steps[..fastrand::Rng::with_seed(seed).usize(..=steps.len())])
            .unwrap();
        let errors = transaction.revert(None);
        fs::remove_dir_all(store).unwrap();
        assert!(errors.is_empty() && tree(&program.root) == after, "{errors:?}");

        Transaction::new(None)
            .apply(&program.plan().unwrap().steps)
            .unwrap();
        assert!(tree(&program.root) == before);
    }
}

#[test]
fn removed_files_and_directories_get_their_extended_attributes_back() {
    let (program, _) = checkpointed();
    for (kind, path) in [(Change::Unlink, "d/a"), (Change::RemoveDirectory, "d")] {
        rustix::fs::setxattr(
            program.root.join(path),
            "user.a",
            b"1",
            rustix::fs::XattrFlags::empty(),
        )
        .unwrap();
        program.change(kind, path, "").unwrap();
    }
    Transaction::new(None)
        .apply(&program.plan().unwrap().steps)
        .unwrap();
    for path in ["d/a", "d"] {
        assert_eq!(
            rustix::fs::getxattr_query(program.root.join(path), "user.a"),
            Ok(1)
        );
    }
}

#[test]
fn another_process_that_takes_a_name_is_a_conflict() {
    for (kind, path, taken) in [
        (Change::Unlink, "a", "a"),
        (Change::Rename, "a", "a"),
        (Change::Rename, "a", "c"),
        (Change::MakeDirectory, "e", "e/a"),
    ] {
        let (program, _) = checkpointed();
        program.change(kind, path, "c").unwrap();
        fs::write(program.root.join(taken), "other").unwrap();
        assert!(matches!(program.plan(), Err(UndoError::Conflict(path)) if path == program.root.join(taken)));
    }
}

#[test]
fn a_damaged_log_causes_no_panic_and_a_short_one_is_refused() {
    let (program, mut random) = (checkpointed().0, fastrand::Rng::with_seed(1));
    program.change_randomly(79, |_| ());
    let path = program.root.with_file_name("tree.undo/0-1/log");
    let intact = fs::read(&path).unwrap();
    for _ in 0..300 {
        let (mut damaged, index) = (intact.clone(), random.usize(1..intact.len() - 512));
        damaged[index] = random.u8(..);
        fs::write(&path, damaged).unwrap();
        drop(program.plan());

        fs::write(&path, &intact[..index]).unwrap();
        assert!(matches!(program.plan(), Err(UndoError::Log(_))));
    }
}

#[test]
fn the_store_drops_only_its_old_directories() {
    let (program, _) = checkpointed();
    let old = program.root.join("d/1000000000000000");
    let others = ["2024/index", "1000000000000001/photo"].map(|name| program.root.join("d").join(name));
    for _ in 0..2 {
        for file in others.iter().chain([&old.join("index")]) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        let mut store = BackupStore::new(program.root.join("d"));
        store.reserve("/file".as_ref(), None).unwrap();
        store.trim().unwrap();
    }
    assert!(!old.exists() && others.iter().all(|file| file.exists()));
    assert_eq!(fs::read_dir(program.root.join("d")).unwrap().count(), 5);
}

#[test]
fn only_logs_are_removed_beside_a_checkpoint() {
    let (program, _) = checkpointed();
    let logs = LogDirectory::beside(&program.root);
    let other = logs.path().join("2024-01/notes");
    fs::create_dir(other.parent().unwrap()).unwrap();
    fs::write(&other, "").unwrap();

    logs.remove_before(None).unwrap();
    assert!(other.exists() && !logs.path().join("0-1").exists());
}

/// Returns a program that has converted `a` and `d/a`, and removed the originals and their directory.
fn after_conversions() -> Program {
    let (program, _) = checkpointed();
    for (change, path) in [
        (Change::MakeDirectory, "e"),
        (Change::Replace, "e/a"),
        (Change::Unlink, "a"),
        (Change::Append, "b"),
        (Change::Unlink, "d/a"),
        (Change::RemoveDirectory, "d"),
    ] {
        program.change(change, path, "").unwrap();
    }
    program
}

#[test]
fn a_restore_recreates_before_it_removes() {
    let steps = after_conversions().plan().unwrap().steps;
    let creates = |step: &Step| matches!(step.action, Action::Create { .. });
    assert_eq!(
        Vec::from_iter(steps.iter().map(creates)),
        [true, true, true, false, false, false]
    );
}

#[test]
fn a_restore_that_is_killed_can_be_repeated() {
    for done in 0..=3 {
        let program = after_conversions();
        Transaction::new(None)
            .apply(&program.plan().unwrap().steps[..done])
            .unwrap();

        Transaction::new(None)
            .apply(&program.plan().unwrap().steps)
            .unwrap();
        assert!(!program.root.join("e").exists());
        for name in ["a", "b", "d/a"] {
            assert_eq!(
                fs::read_to_string(program.root.join(name)).unwrap(),
                name.repeat(5000)
            );
        }
    }
}

#[test]
fn a_replacement_stays_if_the_original_cannot_be_written() {
    let (program, _) = checkpointed();
    program.change(Change::Replace, "c", "").unwrap();
    program.change(Change::Rename, "c", "a").unwrap();
    let steps = program.plan().unwrap().steps;

    // The saved contents become unreadable.
    fs::write(program.root.with_file_name("tree.undo/0-1/log"), "").unwrap();
    assert!(Transaction::new(None).apply(&steps).is_err());
    assert_eq!(fs::read(program.root.join("a")).unwrap(), b"new");
}
