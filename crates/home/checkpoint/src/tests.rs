//! Tests of the stored format.

use std::fs;
use std::path::Path;

use afield_linux::Pid;
use afield_linux::proc::FileLock;

use crate::locks::Lock;
use crate::state::{Kind, Target};
use crate::{Checkpoint, FileError, Reader, Writer};

fn contents(path: &Path) -> Result<(u32, Vec<Vec<u8>>), FileError> {
    let (reader, mut records) = (Reader::open(path)?, Vec::new());
    reader.read(1, .., |data| {
        records.push(data.clone());
        Ok::<_, FileError>(())
    })?;
    Ok((reader.state()?, records))
}

#[test]
fn readers_see_exactly_the_last_commit() {
    let directory = tempfile::tempdir().unwrap();
    let (path, mut random) = (directory.path().join("checkpoint"), fastrand::Rng::with_seed(1));
    let (mut writer, mut written, mut committed) = (Writer::create(&path).unwrap(), Vec::new(), None);
    for step in 0..100 {
        let data: Vec<u8> = (0..random.usize(..300)).map(|_| random.u8(..)).collect();
        match random.usize(..8) {
            0 => {
                writer.commit(&step).unwrap();
                committed = Some((step, written.clone()));
            }
            1 => writer.defer(),
            2 => writer.append(2, &data).unwrap(),
            _ => {
                writer.append(1, &data).unwrap();
                written.push(data);
            }
        }
        assert_eq!(
            (path.exists(), contents(&path).ok()),
            (committed.is_some(), committed.clone())
        );
    }
}

#[test]
fn any_truncation_or_changed_byte_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let (path, mut random) = (directory.path().join("checkpoint"), fastrand::Rng::with_seed(2));
    let mut writer = Writer::create(&path).unwrap();
    for state in 0..2 {
        writer.append(1, b"memory").unwrap();
        writer.commit(&state).unwrap();
    }
    assert_eq!(contents(&path).unwrap().0, 1);
    let intact = fs::read(&path).unwrap();
    for index in 0..intact.len() {
        let mut changed = intact.clone();
        changed[index] ^= 1 << random.usize(..8);
        for damaged in [&changed[..], &intact[..index]] {
            fs::write(&path, damaged).unwrap();
            assert!(contents(&path).is_err(), "byte {index}");
        }
    }
}

#[test]
fn locks_keep_their_ranges() {
    let mut random = fastrand::Rng::with_seed(3);
    for _ in 0..100 {
        let (start, length) = (random.usize(..1 << 31), random.usize(..1 << 31) + 1);
        let line = format!(
            "1: OFDLCK ADVISORY  WRITE -1 08:01:5 {start} {}",
            start + length - 1
        );
        let expected =
            serde_json::json!({"kind": "OpenFile", "is_exclusive": true, "start": start, "length": length});
        assert_eq!(
            serde_json::to_value(FileLock::parse(&line).and_then(Lock::of)).unwrap(),
            expected
        );
        assert_eq!(FileLock::parse(&line[..random.usize(..45)]), None);
    }
}

#[test]
fn another_architecture_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("checkpoint");
    let state = serde_json::json!({"platform": {"architecture": "riscv64", "page_bytes": 4096}});
    Writer::create(&path).unwrap().commit(&state).unwrap();

    let refusal = Checkpoint::open(&path).unwrap_err().to_string();
    assert!(refusal.contains("taken on riscv64"), "{refusal}");
}

/// Checkpoints in format version 1 must stay readable. If this test fails, make the code read the sample;
/// never replace the sample.
#[test]
fn the_sample_of_version_1_opens() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/samples/version-1.checkpoint");
    let opened = Checkpoint::open(path.as_ref());
    match afield_linux::arch::NAME {
        "x86_64" => check_sample(&opened.unwrap()),
        _ => assert!(opened.unwrap_err().to_string().contains("taken on x86_64")),
    }
}

fn check_sample(checkpoint: &Checkpoint) {
    let state = &checkpoint.state;
    assert_eq!((state.processes.len(), state.zombies.len()), (2, 1));
    let root = state.process(state.root).unwrap();
    assert_eq!(
        (root.name(), root.umask, root.image.threads.len()),
        (&b"sample"[..], 0o027, 2)
    );
    let Some(&(_, Target::Description(index))) = root.descriptors.iter().find(|(number, _)| *number == 3)
    else {
        panic!("descriptor 3 is missing");
    };
    assert!(matches!(
        state.descriptions[index].kind,
        Kind::File { offset: 5, .. }
    ));
    let mut word = 0;
    let read = checkpoint.memory(root, |chunk| {
        afield_image::chunks::read_words(chunk, [(0x1000_0000, &mut word)].into_iter());
        Ok::<_, FileError>(())
    });
    assert_eq!((read.ok(), word), (Some(()), 0x00c0_ffee));
    for object in &state.objects {
        afield_descriptors::recreate::make(object).unwrap();
    }
    for process in &state.processes {
        let (guest, image) = checkpoint
            .guest(process, Pid::new(7), Vec::new(), &[], |_| {
                Ok::<_, std::io::Error>(Default::default())
            })
            .unwrap();
        assert_eq!(afield_image::Image::decode(&guest.image).unwrap(), image);
    }
}
