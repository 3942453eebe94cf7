//! The migration of the list that 0.6.0 has written. The end-to-end tests cover real repositories.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use super::*;

const LATER_LINE: &str = "ab later:1 /x/afield.toml";

/// Returns projects with equal files, and a list as 0.6.0 writes it.
fn approved_by_0_6_0(top: &Path) -> ([ProjectFile; 3], PathBuf) {
    let files = ["one", "two é", "three"].map(|name| ProjectFile {
        root: top.join(name),
        bytes: b"contain = true\n".into(),
    });
    for file in &files {
        fs::create_dir(&file.root).unwrap();
    }

    let (list, hash, top) = (top.join("afield").join(APPROVALS), files[0].hash(), top.display());
    let lines = ["one", "two \\xc3\\xa9", "three"].map(|name| format!("{hash} {top}/{name}/afield.toml\n"));
    files::change(&list, |_| Ok((format!("{}{LATER_LINE}\n", lines.concat()), ()))).unwrap();
    (files, list)
}

fn valid(files: &[ProjectFile; 3], list: &Path) -> [bool; 3] {
    files
        .each_ref()
        .map(|file| file.approval_in(list).unwrap() == Approval::Valid)
}

#[test]
fn approvals_of_0_6_0_outlast_changes_to_others() {
    let top = tempfile::tempdir().unwrap();
    let (files, list) = approved_by_0_6_0(top.path());
    assert_eq!(valid(&files, &list), [true; 3]);

    files[0].set_approved_in(true, &list).unwrap();
    assert_eq!(valid(&files, &list), [true; 3]);
    files[2].set_approved_in(false, &list).unwrap();
    assert_eq!(valid(&files, &list), [true, true, false]);
    assert!(fs::read_to_string(&list).unwrap().contains(LATER_LINE));
}

#[test]
fn approvals_of_0_6_0_outlast_a_restore() {
    let top = tempfile::tempdir().unwrap();
    let (files, list) = approved_by_0_6_0(top.path());
    let yesterday = SystemTime::now() - Duration::from_hours(24);
    File::open(&list).unwrap().set_modified(yesterday).unwrap();
    assert_eq!(valid(&files, &list), [true; 3]);
}

#[test]
fn a_revoked_approval_of_0_6_0_does_not_return_with_its_directory() {
    let top = tempfile::tempdir().unwrap();
    let (mut files, list) = approved_by_0_6_0(top.path());
    let (before, after) = (files[0].root.clone(), top.path().join("moved"));

    fs::rename(&before, &after).unwrap();
    files[0].root.clone_from(&after);
    files[0].set_approved_in(false, &list).unwrap();
    fs::rename(&after, &before).unwrap();
    files[0].root = before;
    assert_eq!(valid(&files, &list), [false, true, true]);
}
