//! The scope of an approval, and the lists of earlier releases. The end-to-end tests cover real repositories.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use super::*;
use crate::project::Project;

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
    let approvals = Approvals::read_from(list).unwrap();
    files.each_ref().map(|file| approvals.cover(file))
}

fn revoke(file: &ProjectFile, list: &Path) {
    let change = |list: &mut Approvals| {
        list.revoke(file);
        Ok(())
    };
    Approvals::change_in(list, change).unwrap();
}

fn write(root: &Path, text: &str) -> ProjectFile {
    fs::write(root.join(crate::project::NAME), text).unwrap();
    ProjectFile::read(root).unwrap()
}

/// Returns the state of the file in `root`, and a job's options.
fn in_force(root: &Path, list: &Path) -> (String, Result<Project, String>) {
    let approved = Approvals::read_from(list)
        .unwrap()
        .find(&root.join("below"))
        .unwrap();
    let options = approved.options().map(|(project, _)| project);
    (approved.state.to_string(), options.map_err(|it| it.message))
}

#[test]
fn a_name_may_be_looked_up_only_while_it_is_both_approved_and_listed() {
    let top = tempfile::tempdir().unwrap();
    let (root, list) = (top.path(), &top.path().join("afield").join(APPROVALS));
    let file = write(root, "download = ['Big_Lib', 'torch']");
    Approvals::change_in(list, |list| list.approve(&file)).unwrap();

    for (names, state, expected) in [
        ("'torch', 'big.lib'", "is approved", "big-lib torch"),
        ("'torch', 'private'", "has changed", "torch"),
    ] {
        write(root, &format!("download = [{names}]"));
        let (found, project) = in_force(root, list);
        assert_eq!(found, state);
        assert_eq!(
            Vec::from_iter(project.unwrap().download_names()).join(" "),
            expected
        );
    }
}

#[test]
fn a_changed_file_can_only_end_grants() {
    const APPROVED: &str = "contain = true\nvolumes = ['a', 'b']\ncopy = ['a', '!a/x']\nown = ['.']\npublish = [1, 'auto']\nhome_ports = [2]\nNode_Network = False";
    const ALL: &str = "`.` in `own`, `1` in `publish`, `2` in `home_ports`, `auto` in `publish`";
    let top = tempfile::tempdir().unwrap();
    let (root, list) = (top.path(), &top.path().join("afield").join(APPROVALS));
    let file = write(root, APPROVED);
    Approvals::change_in(list, |list| list.approve(&file)).unwrap();

    let check = |state: &str, grants: &str| {
        let (found, project) = in_force(root, list);
        let mut project = project.unwrap();
        assert!(found.starts_with(state), "{found}");
        assert_eq!(Vec::from_iter(project.grants()).join(", "), grants);

        let mut approved = file.parse().unwrap();
        approved.retain_grants_of(&Project::default());
        project.retain_grants_of(&Project::default());
        assert!(project.is_equivalent(&approved), "{project:?}");
    };
    for (old, new, state, grants) in [
        (
            "contain = true",
            "# why\r\n\nCONTAIN=true\nprivate_tmp = false",
            "is approved",
            ALL,
        ),
        ("['a', 'b']", "[\n\"b/\", # one\n'a',\n]", "is approved", ALL),
        ("[2]", "['2:2']", "is approved", ALL),
        ("'a', '!a/x'", "'!a/x', 'a'", "has changed", ALL),
        ("'a', 'b'", "'a'", "has changed", ALL),
        ("true", "'project'", "has changed", ALL),
        ("true", "true\nprivate_tmp = true", "has changed", ALL),
        ("[2]", "[2, 22]", "has changed", ALL),
        (
            "'auto']\nhome_ports = [2]",
            "3]\nhome_ports = ['22:2']",
            "has changed",
            "`.` in `own`, `1` in `publish`",
        ),
        (
            "['.']\npublish = [1, 'auto']",
            "['~/.ssh']",
            "has changed",
            "`2` in `home_ports`",
        ),
        (APPROVED, "", "has changed", ""),
        ("own", "<<<<<<<\nown", "is invalid", ""),
    ] {
        write(root, &APPROVED.replace(old, new));
        check(state, grants);
    }

    fs::remove_file(file.path()).unwrap();
    check("is missing", ALL);
    revoke(&file, list);
    assert_eq!(fs::read_to_string(list).unwrap(), "");
}

#[test]
fn an_approval_of_0_7_0_covers_its_bytes_and_gets_their_options() {
    let top = tempfile::tempdir().unwrap();
    let (root, list) = (top.path(), &top.path().join("afield").join(APPROVALS));
    let (text, commented) = ("volumes = ['a']", "volumes = ['a'] # new");
    let file = write(root, text);
    let inode = std::os::unix::fs::MetadataExt::ino(&root.metadata().unwrap());
    let line = format!("{} directory:{inode}:0 {}\n", file.hash(), file.path().display());
    files::change(list, |_| Ok((line, ()))).unwrap();
    assert_eq!(in_force(root, list).1.unwrap().volumes.len(), 1);

    write(root, commented);
    assert!(in_force(root, list).1.unwrap_err().contains("run `afield init`"));
    fs::remove_file(file.path()).unwrap();
    assert!(in_force(root, list).1.unwrap_err().contains("is missing"));

    let remembers = || Approvals::read_from(list).unwrap().remembers(&file);
    assert!(!remembers());
    Approvals::change_in(list, |list| list.renew(&file)).unwrap();
    assert!(remembers());
    write(root, commented);
    assert_eq!(in_force(root, list).0, "is approved");

    revoke(&file, list);
    Approvals::change_in(list, |list| list.renew(&file)).unwrap();
    assert!(Approvals::read_from(list).unwrap().find(root).is_none());
}

#[test]
fn approvals_of_0_6_0_outlast_changes_to_others() {
    let top = tempfile::tempdir().unwrap();
    let (files, list) = approved_by_0_6_0(top.path());
    assert_eq!(valid(&files, &list), [true; 3]);

    Approvals::change_in(&list, |list| list.approve(&files[0])).unwrap();
    assert_eq!(valid(&files, &list), [true; 3]);
    revoke(&files[2], &list);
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
    revoke(&files[0], &list);
    fs::rename(&after, &before).unwrap();
    files[0].root = before;
    assert_eq!(valid(&files, &list), [false, true, true]);
}
