use std::collections::VecDeque;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use afield_link::origin;
use afield_link::secure::Fingerprint;
use afield_link::undelivered::{Action, Detached, Job, KeptFile, Origin, Receipt, Target};
use afield_linux::Pid;

use crate::copy::{Caveat, complete};
use crate::directory::{Claim, Directory, expire};
use crate::format::{Ending, Header, Naming, Outcome, Position, Progress, Reader, Renamed};
use crate::ledger::{Ledger, NameChange};
use crate::now_ms;
use crate::store::{Contents, Store};

const FILE: Target = Target::Inode(7);
const VERSION_1: &[u8] = include_bytes!("version-1.writes");

/// Syncing costs nothing there.
fn temporary() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap()
}

fn claim(root: &Path) -> (Directory, Claim) {
    let directory = Directory::new(root, Fingerprint::from_bytes([1; 32]));
    let claim = directory
        .claim(Header {
            session: "a1".into(),
            machine: "b2".into(),
            keep_seconds: Some(60),
            ending: None,
        })
        .unwrap();
    (directory, claim)
}

fn save(ledger: &mut Ledger, claim: &mut Claim) {
    let mut lost = ledger.take_lost();
    if !lost.is_empty() {
        claim.keep(&mut lost).unwrap();
    }
    claim
        .update(ledger.unconfirmed(|target| claim.end_of(target)))
        .unwrap();
}

/// Fetches everything, and returns the copy if there is one.
fn recover(directory: &Directory, root: &Path) -> Option<(Vec<u8>, Option<Caveat>)> {
    let store = Store::new(&root.join("home"));
    for kept in directory.list().unwrap().files {
        store
            .fetch("ssh://box", &kept, false, |offset| {
                Ok(directory.read(&kept.name, offset)?.0)
            })
            .unwrap();
    }
    let saved = store.contents().unwrap().saved.pop_first()?.1;
    assert_eq!(saved.node, "ssh://box");

    let copy = tempfile::NamedTempFile::new_in(root).unwrap();
    let caveat = complete(&saved, copy.as_file(), |path| File::open(path)).unwrap();
    Some((fs::read(copy).unwrap(), caveat))
}

/// Returns a ledger that knows the file `original` below `root`, with this size.
fn ledger(root: &Path, size: u64) -> Ledger {
    let mut ledger = Ledger::default();
    let path = root.join("original").into_os_string().into_encoded_bytes();
    ledger.set_open(&[FILE].into());
    ledger.settle(
        FILE,
        0,
        Receipt {
            path,
            end: Some(size),
            ..Receipt::default()
        },
    );
    ledger
}

fn apply(file: &mut Vec<u8>, position: Position, data: &[u8]) {
    let offset = match position {
        Position::At(offset) => offset as usize,
        _ => file.len(),
    };
    file.resize(file.len().max(offset + data.len()), 0);
    file[offset..][..data.len()].copy_from_slice(data);
}

/// Home executes part of the stream and may begin to refuse writes; the node gets some receipts, and crashes.
#[test]
fn every_write_is_applied_or_recovered() {
    for seed in 0..500 {
        let (mut random, root) = (fastrand::Rng::with_seed(seed), temporary());
        let ((directory, mut claim), mut ledger) = (claim(root.path()), ledger(root.path(), 0));
        let (mut native, mut home, mut refuses, mut has_loss) = (Vec::new(), Vec::new(), false, false);
        let (mut frames, mut receipts) = (VecDeque::new(), VecDeque::new());

        for _ in 0..random.usize(..200) {
            refuses |= random.u8(..) == 0;
            match random.u8(..10) {
                0..3 => {
                    let position = [Position::Next(None), Position::At(random.u64(..60))][seed as usize % 2];
                    let data = vec![random.u8(1..3); random.usize(1..9)];
                    apply(&mut native, position, &data);
                    ledger.record(FILE, None, position, data.clone().into());
                    frames.push_back(Ok((position, data)));
                }
                3 => {
                    let (targets, through) = ledger.ask();
                    frames.extend(targets.iter().map(|_| Err(through)));
                }
                4..8 => match frames.pop_front() {
                    Some(Ok(_)) if refuses => has_loss = true,
                    Some(Ok((position, data))) => apply(&mut home, position, &data),
                    Some(Err(through)) => {
                        let receipt = Receipt {
                            has_loss: std::mem::take(&mut has_loss),
                            end: Some(home.len() as u64),
                            ..Receipt::default()
                        };
                        receipts.push_back((through, receipt));
                    }
                    None => {}
                },
                8 => receipts
                    .pop_front()
                    .into_iter()
                    .for_each(|(through, receipt)| ledger.settle(FILE, through, receipt)),
                _ => save(&mut ledger, &mut claim),
            }
        }
        save(&mut ledger, &mut claim);
        drop(claim);

        fs::write(root.path().join("original"), &home).unwrap();
        let recovered = recover(&directory, root.path()).map_or(home.clone(), |(copy, _)| copy);
        assert_eq!(recovered, native, "seed {seed}");
        assert_eq!(fs::read(root.path().join("original")).unwrap(), home);
    }
}

#[test]
fn a_changed_original_loses_nothing_and_is_reported() {
    for (original, expected, caveat) in [
        ("abc", "abcd", "None"),
        ("abXY", "abXYcd", "Some(Appended)"),
        ("a", "a\0cd", "Some(Gap(1))"),
    ] {
        let root = temporary();
        let ((directory, mut claim), mut ledger) = (claim(root.path()), ledger(root.path(), 2));
        ledger.record(FILE, None, Position::Next(None), (*b"cd").into());
        ledger.record(FILE, None, Position::Truncate(0), [].into());
        save(&mut ledger, &mut claim);
        assert!(
            directory.list().unwrap().is_empty(),
            "the session may still deliver it"
        );
        claim.release().unwrap();

        fs::write(root.path().join("original"), original).unwrap();
        let (copy, found) = recover(&directory, root.path()).unwrap();
        assert_eq!((&copy[..], &*format!("{found:?}")), (expected.as_bytes(), caveat));
    }
}

#[test]
fn a_write_into_a_rotated_log_is_reported() {
    for (original, caveat) in [("ab", "None"), ("abc", "None"), ("other", "Some(Overwritten)")] {
        let root = temporary();
        let ((directory, mut claim), mut ledger) = (claim(root.path()), ledger(root.path(), 2));
        ledger.record(FILE, None, Position::At(2), (*b"cd").into());
        claim.keep(&mut ledger.unconfirmed(|_| 0)).unwrap();

        fs::write(root.path().join("original"), original).unwrap();
        assert_eq!(
            format!("{:?}", recover(&directory, root.path()).unwrap().1),
            caveat
        );
    }
}

#[test]
fn an_original_that_was_rewritten_before_the_fetch_is_reported() {
    for (cutoff_ms, first, caveat) in [
        (now_ms() - 9000, Position::At(0), "Some(Changed)"),
        (now_ms() - 9000, Position::Truncate(0), "None"),
        (u64::MAX, Position::At(0), "None"),
    ] {
        let root = temporary();
        let ((directory, mut claim), mut ledger) = (claim(root.path()), ledger(root.path(), 2));
        ledger.record(FILE, None, first, [].into());
        ledger.record(FILE, None, Position::At(2), (*b"cd").into());
        let mut batches = ledger.unconfirmed(|_| 0);
        batches[0].description.cutoff_ms = Some(cutoff_ms);
        claim.keep(&mut batches).unwrap();

        fs::write(root.path().join("original"), "ABCD").unwrap();
        assert_eq!(
            format!("{:?}", recover(&directory, root.path()).unwrap().1),
            caveat
        );
    }
}

#[test]
fn output_that_a_reader_leaves_is_kept_only_after_an_outage() {
    for has_outage in [false, true] {
        let (mut ledger, pipe) = (Ledger::default(), Target::Stream(1));
        (0..5).for_each(|_| ledger.record(pipe, None, Position::Next(None), [0; 10].into()));
        if has_outage {
            ledger.note_outage(false);
        }
        for (pending_bytes, has_loss) in [(11, false), (0, true)] {
            assert_eq!(ledger.ask(), (vec![pipe], 5));
            ledger.settle(
                pipe,
                5,
                Receipt {
                    pending_bytes,
                    has_loss,
                    ..Receipt::default()
                },
            );
        }
        assert_eq!(
            ledger.take_lost().first().map(|batch| batch.writes.len()),
            has_outage.then_some(2)
        );
    }
}

/// Returns what the fetched files say of their only target.
fn state(root: &Path) -> (Option<Outcome>, Option<Progress>) {
    let (_, saved) = Store::new(&root.join("home"))
        .contents()
        .unwrap()
        .saved
        .pop_first()
        .unwrap();
    (saved.description.outcome, saved.description.progress)
}

#[test]
fn an_orphans_end_reaches_the_writes_that_were_fetched_before() {
    for (outcome, progress) in [
        (Outcome::Finished(3), Progress::Closed),
        (Outcome::Killed(9), Progress::Open),
    ] {
        let (root, job) = (temporary(), Arc::new(Job::default()));
        let ((directory, mut claim), mut ledger) = (claim(root.path()), ledger(root.path(), 0));
        ledger.record(FILE, Some(Arc::clone(&job)), Position::At(0), (*b"ab").into());
        ledger.note_writer(FILE, job.pid, || None);
        save(&mut ledger, &mut claim);
        let ends = claim.finish().unwrap();
        ledger.forget(|target| ends[&target]);
        recover(&directory, root.path());
        assert_eq!(state(root.path()), (None, Some(Progress::Open)));

        if outcome == Outcome::Killed(9) {
            ledger.note_kill(job.pid);
        }
        ledger.note_outcome(job, outcome);
        ledger.note_closes(|_| false, 0);
        ledger.set_open(&[].into());
        save(&mut ledger, &mut claim);
        assert_eq!(recover(&directory, root.path()).unwrap().0, b"ab");
        assert_eq!(state(root.path()), (Some(outcome), Some(progress)));
        assert!(ledger.take_lost().is_empty());
    }
}

#[test]
fn the_cause_of_an_ending_arrives_with_and_without_writes() {
    let root = temporary();
    let ((directory, mut claim), mut ledger) = (claim(root.path()), ledger(root.path(), 0));
    let contents = || Store::new(&root.path().join("home")).contents().unwrap();
    let ending = Ending {
        job: Job::default(),
        cause: "it was stuck".into(),
    };
    claim.report(ending).unwrap();
    assert!(recover(&directory, root.path()).is_none());
    assert_eq!((contents().causes.len(), contents().problems.len()), (1, 0));

    ledger.record(FILE, Some(Arc::default()), Position::At(0), (*b"ab").into());
    save(&mut ledger, &mut claim);
    claim.finish().unwrap();
    assert!(recover(&directory, root.path()).is_some());
    let (_, saved) = contents().saved.pop_first().unwrap();
    assert_eq!(saved.cause.as_deref(), Some("it was stuck"));
}

#[test]
fn a_copy_starts_from_the_renamed_file_under_either_name() {
    for has_arrived in [false, true] {
        let (root, mut ledger) = (temporary(), Ledger::default());
        let (directory, mut claim) = claim(root.path());
        let (old, new) = (root.path().join("old"), root.path().join("new"));
        let (ours, other) = if has_arrived { (&new, &old) } else { (&old, &new) };
        fs::write(ours, "ab").unwrap();
        fs::write(other, "another file").unwrap();

        let renamed = Renamed {
            from: old.as_os_str().as_encoded_bytes().into(),
            inode_number: ours.metadata().unwrap().ino(),
            is_directory: false,
        };
        ledger.record(FILE, None, Position::At(2), (*b"c").into());
        let path = new.as_os_str().as_encoded_bytes().into();
        ledger.record_name(FILE, None, NameChange::Named(path, Naming::Renamed(renamed)));
        claim.update(ledger.unconfirmed(|_| 0)).unwrap();
        claim.finish().unwrap();
        assert_eq!(recover(&directory, root.path()).unwrap().0, b"abc");

        let (_, through) = ledger.ask();
        ledger.settle(FILE, through, Receipt::default());
        assert!(ledger.unconfirmed(|_| 0).is_empty());
    }
}

#[test]
fn version_1_opens_and_expires() {
    let root = temporary();
    let (directory, _claim) = claim(root.path());
    let path = directory.path().join("a1-1.writes");
    fs::write(&path, VERSION_1).unwrap();
    assert_eq!(recover(&directory, root.path()).unwrap().0, b"one\ntwo\n");
    assert_eq!(state(root.path()), (None, None));

    File::open(&path)
        .unwrap()
        .set_modified(SystemTime::now() - Duration::from_secs(99))
        .unwrap();
    expire(root.path()).unwrap();
    assert!(!path.exists());

    fs::write(&path, "afield-writes 2\n").unwrap();
    assert_eq!(directory.list().unwrap().files.len(), 1);
    let mut contents = Contents::default();
    contents.add("box", path);
    assert_eq!((contents.files.len(), contents.problems.len()), (0, 1));
}

#[test]
fn damage_leaves_a_prefix_of_the_records() {
    let records = |bytes: &[u8]| match Reader::open(bytes) {
        Ok((_, mut reader)) => Vec::from_iter(std::iter::from_fn(|| reader.read().unwrap())),
        Err(_) => Vec::new(),
    };
    let whole = records(VERSION_1);
    for seed in 0..3000 {
        let (mut random, mut bytes) = (fastrand::Rng::with_seed(seed), VERSION_1.to_vec());
        let at = random.usize(..bytes.len());
        match random.bool() {
            true => bytes.truncate(at),
            false => bytes[at] ^= random.u8(1..),
        }
        let part = records(&bytes);
        assert!(
            part.len() < whole.len() && whole.starts_with(&part),
            "seed {seed}"
        );
    }
}

#[test]
fn a_peers_names_stay_in_their_directory() {
    let root = temporary();
    let (directory, _claim) = claim(root.path());
    let kept = KeptFile {
        name: "../a".into(),
        bytes: 0,
        machine: String::new(),
    };
    assert!(directory.apply(&[Action::Remove(kept.name.clone())]).is_err());
    assert!(
        Store::new(root.path())
            .fetch("box", &kept, false, |_| Ok(Vec::new()))
            .is_err()
    );
}

#[test]
fn only_a_proven_restart_counts() {
    let is_gone = |origin, contact_ms| {
        origin::is_gone(
            &Detached {
                origin,
                contact_ms,
                ..Detached::default()
            },
            now_ms(),
        )
    };
    let rebooted = Origin {
        boot: "earlier".into(),
        ..origin::OURS.clone()
    };
    let dead = Origin {
        pid: Pid::new(1 << 23),
        ..origin::OURS.clone()
    };

    assert!(is_gone(rebooted.clone(), 0) && is_gone(dead.clone(), 0));
    assert!(!is_gone(origin::OURS.clone(), 0));
    assert!(
        !is_gone(rebooted.clone(), now_ms()),
        "a clone that ran at the same time"
    );
    assert!(!is_gone(
        Origin {
            machine: "other".into(),
            ..rebooted
        },
        0
    ));
    assert!(!is_gone(
        Origin {
            pid_namespace: 1,
            ..dead
        },
        0
    ));
}
