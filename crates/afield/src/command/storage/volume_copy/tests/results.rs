//! No result is lost when a volume is replaced, and a new volume starts with the results that home has.

use std::cell::{Cell, RefCell};
use std::io::Write;

use afield_confine::copies::{has_seeds, seed};
use afield_link::copies::{Delivered, Delivery, Piece, Purpose};
use afield_link::resources::VolumeRequest;

use super::*;

impl Fixture {
    /// Returns the volume of a fresh machine with this one's name.
    fn successor(&self) -> Self {
        self.other(self.node, &self.target)
    }

    /// Returns the messages.
    fn seed(&self, patterns: &[&str]) -> String {
        let (selection, said) = (self.selection(patterns, true), RefCell::new(Vec::new()));
        let say = |text| said.borrow_mut().push(text);
        seed(self.home(), &|request| self.serve(request), &selection, &say).unwrap();
        said.into_inner().join("\n")
    }

    fn is_new(&self) -> bool {
        self.volumes.serve(&VolumeRequest::List).unwrap()[0].is_new
    }

    /// Returns the contents of files in the volume, with `-` for a missing one.
    pub(super) fn on_node(&self, members: &[&str]) -> String {
        let read = |member| fs::read_to_string(self.data.join(member)).unwrap_or("-".into());
        Vec::from_iter(members.iter().map(read)).join(" ")
    }

    fn force(&self, pattern: &str) -> Outcome {
        let selections = [self.selection(&[pattern], false)];
        copy_requested(self.home(), &|request| self.serve(request), &selections, true).unwrap()
    }
}

#[test]
fn a_result_of_another_volume_is_kept_with_its_journal() {
    let (old, members) = (Fixture::new(), ["a.h", "d/runs.db", "d/runs.db-wal", "same"]);
    members.iter().for_each(|member| old.write(member, "12"));
    old.end_job(&["*"]);

    let new = old.successor();
    for (member, text) in [("a.h", "1"), ("d/runs.db", "1"), ("same", "12")] {
        new.write(member, text);
    }
    let said = new.end_job(&["*"]);
    assert!(
        said.contains("of d/runs.db, d/runs.db-wal;") && said.ends_with("v/.afield-kept/1"),
        "{said}"
    );
    assert_eq!(new.at_home(&members), "1 1 - 12");
    let kept = members.map(|member| format!(".afield-kept/1/{member}"));
    assert_eq!(new.at_home(&kept.each_ref().map(String::as_str)), "- 12 12 -");
    assert!(!has_other_files(&new.target, &new.state));

    // The volume replaces its own results, under any name of its node.
    let renamed = Fixture { node: "two", ..new };
    renamed.write("d/runs.db", "2");
    assert_eq!(renamed.end_job(&["*"]), "");

    assert_eq!(old.force("d").notices.len(), 1);
    assert_eq!(old.at_home(&["d/runs.db", ".afield-kept/2/d/runs.db"]), "12 2");
}

#[test]
fn a_new_volume_gets_only_the_results_that_still_stand() {
    let (old, large) = (Fixture::new(), "0123456".repeat(1 << 20));
    let members = [
        "d/last",
        "empty",
        "a.db",
        "a.db-wal",
        "a.h",
        "edited",
        "removed",
        "unselected",
        "b.db",
    ];
    members
        .iter()
        .for_each(|member| old.write(member, if *member == "empty" { "" } else { "1" }));
    old.write("large", &large);
    chmod(&old.data.join("d/last"), 0o750);
    date(&old.data.join("d/last"), 5000);
    old.end_job(&["*"]);
    fs::remove_file(old.data.join("removed")).unwrap();
    old.end_job(&["*"]);
    for own in ["edited", "secret", "b.db-wal"] {
        fs::write(old.target.join(own), "own").unwrap();
    }
    assert!(!old.is_new());

    let (new, patterns) = (old.successor(), ["*", "!unselected"]);
    assert!(new.is_new() && new.seed(&patterns).contains("starts with the 5 files"));
    assert_eq!(new.on_node(&members), "1  1 1 - - - - -");
    assert!(new.on_node(&["secret", "large"]) == format!("- {large}"));
    let status = new.data.join("d/last").metadata().unwrap();
    assert_eq!((status.mode() & 0o777, status.mtime()), (0o750, 5));

    // A seed that a job removes does not return, here or on the next machine.
    fs::remove_file(new.data.join("large")).unwrap();
    assert!(new.end_job(&patterns).contains("no longer has large;"));
    new.seed(&patterns);
    let next = old.successor();
    next.seed(&patterns);
    assert_eq!(
        [new, next].map(|it| it.on_node(&["d/last", "large"])),
        ["1 -", "1 -"]
    );
}

#[test]
fn an_interrupted_seeding_leaves_the_volume_new() {
    let old = Fixture::new();
    old.write("a", "1");
    old.write("large", &"0".repeat(5 << 20));
    old.end_job(&["*"]);

    let (new, parts) = (old.successor(), Cell::new(0));
    let source = |request| match parts.replace(parts.get() + 1) {
        0 => new.serve(request),
        _ => Err(Cause::Interrupted),
    };
    assert!(seed(new.home(), &source, &new.selection(&["*"], true), &drop).is_err());
    assert!(new.is_new());

    new.seed(&["*"]);
    assert_eq!(new.data.join("large").metadata().unwrap().len(), 5 << 20);
    new.volumes
        .serve(&VolumeRequest::Remove(new.target.clone().into()))
        .unwrap();
    assert_eq!(new.volumes.path().read_dir().unwrap().count(), 0);
}

#[test]
fn the_results_of_a_removed_volume_return_only_on_other_nodes() {
    let old = Fixture::new();
    old.write("last", "12");
    old.end_job(&["*"]);
    withhold_results(&old.target, old.node, &old.state).unwrap();

    let (other, new) = (old.other("two", &old.target), old.successor());
    other.seed(&["*"]);
    assert!(new.seed(&["*"]).contains("starts without"));
    assert_eq!([&other, &new].map(|it| it.on_node(&["last"])), ["12", "-"]);
    assert!(!has_seeds(&old.selection(&["*"], true), &old.state));
}

#[test]
fn only_duplicates_yield_to_an_adopted_volume_which_keeps_its_identity() {
    let old = Fixture::new();
    old.write("d/last", "12");
    let identity = |target: &Path| {
        let selection = Selection {
            target: target.into(),
            ..old.selection(&["*"], true)
        };
        old.volumes.list(&selection, None).unwrap().volume.unwrap()
    };
    let before = identity(&old.target);

    let target = old.target.with_file_name("renamed");
    let path = target.to_str().unwrap();
    let folder = old
        .volumes
        .path()
        .join(&blake3::hash(path.as_bytes()).to_hex()[..32]);
    fs::create_dir_all(folder.join("data/d")).unwrap();
    fs::write(folder.join("volume"), format!("afield-volume 1\n{path}")).unwrap();
    let adopt = VolumeRequest::Adopt {
        target: target.clone().into(),
        project: afield_view::volumes::project_of(&target).unwrap(),
        former: Some(old.target.clone().into()),
    };

    for (text, is_adopted) in [("13", false), ("12", true)] {
        fs::write(folder.join("data/d/last"), text).unwrap();
        assert_eq!(old.volumes.serve(&adopt).is_ok(), is_adopted);
        assert_eq!(fs::read_to_string(folder.join("data/d/last")).unwrap(), text);
        assert_eq!(identity(&target) == before, is_adopted);
    }
}

#[test]
fn a_record_of_0_7_0_seeds_a_volume_and_loses_no_result() {
    let old = Fixture::new();
    old.write("last", "12");
    old.end_job(&["*"]);
    let name = blake3::hash(old.target.as_os_str().as_bytes()).to_hex();
    let path = old.state.join("copies").join(&name[..32]);
    let mut record: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    for field in ["volume", "origin", "removed_on"] {
        record["files"][0].as_object_mut().unwrap().remove(field).unwrap();
    }

    // Its volume shows by the contents that it is the source.
    fs::write(&path, record.to_string()).unwrap();
    assert_eq!(old.end_job(&["*"]), "");
    let confirmed: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    assert!(confirmed["files"][0]["origin"].is_u64());

    fs::write(&path, record.to_string()).unwrap();
    let new = old.successor();
    new.seed(&["*"]);
    assert_eq!(new.end_job(&["*"]), "");
    new.write("last", "13");
    new.end_job(&["*"]);
    assert_eq!(new.at_home(&["last", ".afield-kept/1/last"]), "13 12");
}

#[test]
fn a_forced_copy_takes_a_growing_log_but_no_open_database() {
    let fixture = Fixture::new();
    let open = |name, text: &str| {
        let mut file = fs::File::create(fixture.data.join(name)).unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file
    };
    let (log, _database) = (open("log", "1"), open("state", "SQLite format 3\0"));
    assert_eq!(fixture.request("").unwrap().skipped.len(), 2);

    for expected in ["1 -", "1+ -"] {
        let source = |request| {
            if matches!(request, CopyRequest::Read { .. }) {
                (&log).write_all(b"+").unwrap();
            }
            fixture.serve(request)
        };
        let outcome =
            copy_requested(fixture.home(), &source, &[fixture.selection(&[""], false)], true).unwrap();
        assert_eq!((outcome.skipped.len(), outcome.notices.len()), (1, 1));
        assert_eq!(fixture.at_home(&["log", "state"]), expected);
    }
    assert_eq!(fixture.names("project/v"), ["log"]);
}

#[test]
fn no_delivery_reaches_beyond_the_volume() {
    let fixture = Fixture::new();
    symlink(fixture.top.path().join("outside"), fixture.data.join("link")).unwrap();
    let absolute = fixture.top.path().join("outside/a");

    for (path, bytes) in [
        ("../a", 1),
        ("link/a", 1),
        (absolute.to_str().unwrap(), 1),
        ("", 1),
        ("short", 2),
    ] {
        let delivery = Delivery {
            target: fixture.target.clone().into(),
            purpose: Purpose::Update(1),
            pieces: vec![Piece {
                file: 0,
                offset: 0,
                bytes: vec![1],
            }],
            files: vec![Delivered {
                path: path.into(),
                bytes,
                mode: libc::S_IFREG | 0o644,
                modified: (1, 0),
            }],
        };
        assert!(
            fixture.volumes.copy(&CopyRequest::Write(delivery)).is_err(),
            "{path}"
        );
    }
    assert!(fixture.names("outside").is_empty());
    assert_eq!(fixture.on_node(&["../a", "short"]), "- -");
}
