//! Runs home's side of a copy against the node's, and against a node that lies.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::time::{SystemTime, UNIX_EPOCH};

use afield_confine::copies::{CopyError, copy_changes, has_other_files};
use afield_devices::Volumes;
use afield_link::copies::{Entry, EntryKind, Listing, Part, Stamp};
use afield_link::wire;

use super::*;

mod results;
mod tracked;

struct Fixture {
    top: tempfile::TempDir,
    node: &'static str,
    guard: Guard,
    state: PathBuf,
    /// The volume's directory at home, and on the node.
    target: PathBuf,
    data: PathBuf,
    volumes: Volumes,
}

impl Fixture {
    fn new() -> Self {
        Self::for_target("project/v".as_ref())
    }

    /// Returns an empty volume of the same home.
    fn other(&self, node: &'static str, target: &Path) -> Self {
        Self {
            node,
            state: self.state.clone(),
            ..Self::for_target(target)
        }
    }

    fn for_target(target: &Path) -> Self {
        let top = tempfile::tempdir().unwrap();
        let root = top.path().canonicalize().unwrap();
        let (target, volumes) = (root.join(target), Volumes::new(&root.join("node"), None));
        let path = target.to_str().unwrap();
        let folder = volumes.path().join(&blake3::hash(path.as_bytes()).to_hex()[..32]);

        for directory in [&folder.join("data"), &root.join("project"), &root.join("outside")] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(folder.join("volume"), format!("afield-volume 1\n{path}")).unwrap();
        Self {
            top,
            node: "one",
            guard: Guard::default(),
            state: root.join("state"),
            target,
            data: folder.join("data"),
            volumes,
        }
    }

    fn write(&self, member: &str, text: &str) {
        let path = self.data.join(member);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn home(&self) -> Destination<'_> {
        Destination {
            node: self.node,
            guard: &self.guard,
            state: &self.state,
            umask: 0o22,
        }
    }

    fn selection(&self, patterns: &[&str], is_automatic: bool) -> Selection {
        let pattern = |text: &&str| Pattern {
            text: text.strip_prefix('!').unwrap_or(text).into(),
            excludes: text.starts_with('!'),
        };
        Selection {
            target: self.target.clone().into(),
            patterns: patterns.iter().map(pattern).collect(),
            is_automatic,
            keeps_links: false,
        }
    }

    fn serve(&self, request: CopyRequest) -> Result<CopyReply, Cause> {
        Ok(self.volumes.copy(&request).unwrap())
    }

    /// Copies as at a job's end, and returns the messages.
    fn end_job(&self, patterns: &[&str]) -> String {
        let selection = self.selection(patterns, true);
        let listing = self.volumes.list(&selection, None).unwrap();
        copy_changes(self.home(), &|request| self.serve(request), &selection, listing).join("\n")
    }

    fn request(&self, pattern: &str) -> Result<Outcome, CopyError> {
        let selections = [self.selection(&[pattern], false)];
        copy_requested(self.home(), &|request| self.serve(request), &selections, false)
    }

    /// Returns the contents of files at home, with `-` for a missing one.
    fn at_home(&self, members: &[&str]) -> String {
        let read = |member| fs::read_to_string(self.target.join(member)).unwrap_or("-".into());
        Vec::from_iter(members.iter().map(read)).join(" ")
    }

    fn status(&self, member: &str) -> fs::Metadata {
        self.target.join(member).metadata().unwrap()
    }

    /// Copies `*.h` from a node that sends this listing, and these parts for each read.
    fn copy_from(&self, listing: &Listing, parts: &[Part]) -> Result<Outcome, CopyError> {
        let source = |request| match request {
            CopyRequest::List { .. } => Ok(CopyReply::Listing(listing.clone())),
            _ => Ok(CopyReply::Parts(parts.to_vec())),
        };
        copy_requested(self.home(), &source, &[self.selection(&["**/*.h"], false)], true)
    }

    fn names(&self, directory: &str) -> Vec<String> {
        let entries = self.top.path().join(directory).read_dir().unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        BTreeSet::from_iter(names).into_iter().collect()
    }
}

fn listing(entries: &[(&str, EntryKind)]) -> Listing {
    let entry = |(path, kind): &(&str, EntryKind)| Entry {
        path: path.into(),
        kind: kind.clone(),
        mode: 0o644,
        stamp: Stamp {
            bytes: 2,
            ..Stamp::default()
        },
    };
    Listing {
        entries: entries.iter().map(entry).collect(),
        is_complete: true,
        volume: None,
    }
}

const FILE: EntryKind = EntryKind::File {
    has_hard_links: false,
    digest: None,
};

fn data(offset: u64, text: &str) -> Part {
    Part::Data {
        offset,
        bytes: text.into(),
    }
}

fn name_matches(pattern: &str, name: &str) -> bool {
    let first = name.chars().next();
    let tail = &name[first.map_or(0, char::len_utf8)..];
    let tokens = ["*", "?", "[a-b]", "[!a]", "a", "b", "é", "."];
    let Some(token) = tokens.into_iter().find(|token| pattern.starts_with(token)) else {
        return name.is_empty();
    };

    let rest = &pattern[token.len()..];
    match (token, first) {
        ("*", _) => name_matches(rest, name) || first.is_some() && name_matches(pattern, tail),
        ("?", Some(_)) | ("[a-b]", Some('a' | 'b')) => name_matches(rest, tail),
        ("[!a]", Some(letter)) => letter != 'a' && name_matches(rest, tail),
        _ => name.starts_with(token) && name_matches(rest, tail),
    }
}

/// Returns whether a pattern matches a path or a directory above it.
fn covers(pattern: &[&str], path: &[&str]) -> bool {
    match (pattern, path) {
        ([], _) => true,
        (["**", rest @ ..], _) if covers(rest, path) => true,
        (_, []) => false,
        ([part, ..], [name, ..]) if name.starts_with('.') && !part.starts_with('.') => false,
        (["**", ..], [_, below @ ..]) => covers(pattern, below),
        ([part, rest @ ..], [name, below @ ..]) => name_matches(part, name) && covers(rest, below),
    }
}

#[test]
fn the_node_selects_what_a_model_does() {
    let (fixture, mut files) = (Fixture::new(), Vec::new());
    for directory in ["", "a/", "a/b/", "a/b/a/", ".b/", "é/", "é/a/"] {
        files.extend(["ab", "ba", "éa", ".a", "a.b"].map(|name| format!("{directory}{name}")));
    }
    files.iter().for_each(|path| fixture.write(path, ""));

    let (mut random, mut selected) = (fastrand::Rng::with_seed(1), 0);
    let parts = [
        "**", "*", "a", "b", "a*", "*a", "?", "??", "[a-b]*", "[!a]?", ".*", "*.b", "é*", "*a*b",
    ];
    for _ in 0..500 {
        let texts = Vec::from_iter((0..random.usize(1..4)).map(|index| {
            let path = Vec::from_iter((0..random.usize(1..4)).map(|_| parts[random.usize(..parts.len())]));
            format!(
                "{}{}",
                if index > 0 && random.bool() { "!" } else { "" },
                path.join("/")
            )
        }));
        let texts = Vec::from_iter(texts.iter().map(String::as_str));

        let is_selected = |path: &&String| {
            let path = Vec::from_iter(path.split('/'));
            let decides =
                |text: &&&str| covers(&Vec::from_iter(text.trim_start_matches('!').split('/')), &path);
            texts
                .iter()
                .rfind(decides)
                .is_some_and(|text| !text.starts_with('!'))
        };
        let expected = BTreeSet::from_iter(files.iter().filter(is_selected).map(PathBuf::from));
        let listing = fixture
            .volumes
            .list(&fixture.selection(&texts, true), None)
            .unwrap();
        let listed = Vec::from_iter(listing.entries.into_iter().map(|entry| PathBuf::from(entry.path)));
        assert_eq!(listed, Vec::from_iter(expected), "{texts:?}");
        selected += usize::from(!listed.is_empty());
    }
    assert!(selected > 200);
}

#[test]
fn no_pattern_reaches_beyond_the_volume() {
    let fixture = Fixture::new();
    fixture.write("a/[b].h", "");
    fs::write(fixture.data.join("../secret"), "secret").unwrap();
    symlink("..", fixture.data.join("up")).unwrap();
    symlink(fixture.data.join("../secret"), fixture.data.join("absolute")).unwrap();
    symlink("loop", fixture.data.join("loop")).unwrap();

    let good = ["**/[[]?[]a-c].*", "up/secret", "../secret", "absolute", "loop/[!"].map(Vec::from);
    afield_fuzz::run(&good, |_, bytes| {
        let selection = fixture.selection(&[&String::from_utf8_lossy(bytes)], true);
        let listing = fixture.volumes.list(&selection, None).unwrap();
        assert!(listing.entries.iter().all(|entry| entry.path == "a/[b].h"));
    });
}

#[test]
fn long_listings_and_large_files_arrive_in_parts() {
    let (fixture, large) = (Fixture::new(), "0123456".repeat(1 << 20));
    (0..9000).for_each(|number| fixture.write(&format!("{}/{number}", number % 3), ""));
    fixture.write("1/large", &large);

    let source = |request| fixture.serve(request);
    let outcome = copy_requested(fixture.home(), &source, &[fixture.selection(&[""], false)], false).unwrap();
    assert_eq!(outcome.copied[0].files, 9001);
    assert!(fs::read_to_string(fixture.target.join("1/large")).unwrap() == large);
}

#[test]
fn a_lying_node_changes_nothing() {
    let fixture = Fixture::new();
    let (link, whole) = (
        EntryKind::Link("../../outside".into()),
        [data(0, "ab"), Part::End],
    );
    for entries in [
        &[("../a.h", FILE)][..],
        &[("/a.h", FILE)],
        &[("d/../../a.h", FILE)],
        &[("a.h", FILE), ("a.h", FILE)],
        &[("a.h", FILE), ("unasked", FILE)],
        &[("a.h", link), ("a.h/b.h", FILE)],
        &[("a.h", EntryKind::Device)],
    ] {
        assert!(
            fixture.copy_from(&listing(entries), &whole).is_err(),
            "{entries:?}"
        );
    }

    let honest = listing(&[("a.h", FILE)]);
    for parts in [
        &[][..],
        &[data(0, "abc")],
        &[data(u64::MAX, "a")],
        &[data(0, "a")],
        &[Part::End, Part::End],
    ] {
        assert!(fixture.copy_from(&honest, parts).is_err(), "{parts:?}");
    }
    assert!(fixture.names("project").is_empty() && fixture.names("outside").is_empty());

    fixture.copy_from(&honest, &whole).unwrap();
    assert_eq!(fs::read(fixture.target.join("a.h")).unwrap(), b"ab");
}

#[test]
fn no_listing_reaches_beyond_the_directory() {
    let fixture = Fixture::new();
    let link = EntryKind::Link("../../outside".into());
    let good = [
        listing(&[("a.h", link), ("b.h/c.h", FILE)]),
        listing(&[("a.h/c.h", FILE)]),
    ];

    afield_fuzz::run(&good.map(|it| wire::encode(&it).unwrap()), |_, bytes| {
        if let Ok(listing) = wire::decode(bytes) {
            drop(fixture.copy_from(&listing, &[Part::End]));
            assert!(fixture.names("outside").is_empty());
            assert!(fixture.names("project").iter().all(|name| name == "v"));
        }
    });
}

#[test]
fn a_link_that_appears_during_the_transfer_is_not_followed() {
    for is_automatic in [false, true] {
        let fixture = Fixture::new();
        fixture.write("d/a.h", "node");
        let selection = fixture.selection(&["d"], is_automatic);
        let source = |request| {
            if matches!(request, CopyRequest::Read { .. }) {
                fs::create_dir(&fixture.target).unwrap();
                symlink("../../outside", fixture.target.join("d")).unwrap();
            }
            fixture.serve(request)
        };

        let listing = fixture.volumes.list(&selection, None).unwrap();
        assert!(match is_automatic {
            true => !copy_changes(fixture.home(), &source, &selection, listing).is_empty(),
            false => copy_requested(fixture.home(), &source, &[selection], true).is_err(),
        });
        assert!(fixture.names("outside").is_empty());
    }
}

#[test]
fn an_unchanged_set_asks_nothing_and_a_stale_listing_undoes_nothing() {
    let fixture = Fixture::new();
    let selection = fixture.selection(&["*.h"], true);
    let list = || fixture.volumes.list(&selection, None).unwrap();
    let source = |request| fixture.serve(request);

    fixture.write("a.h", "old");
    let stale = list();
    fixture.write("a.h", "newer");
    fixture.write("b.h", "new");
    assert!(copy_changes(fixture.home(), &source, &selection, list()).is_empty());
    assert!(copy_changes(fixture.home(), &source, &selection, stale).is_empty());
    assert_eq!(fixture.names("project/v"), ["a.h", "b.h"]);
    assert_eq!(fs::read(fixture.target.join("a.h")).unwrap(), b"newer");

    fixture.write("b.h", "new");
    assert!(copy_changes(fixture.home(), &|_| panic!("a round trip"), &selection, list()).is_empty());
    assert!(!has_other_files(&fixture.target, &fixture.state));
    fs::write(fixture.target.join("b.h"), "own").unwrap();
    assert!(has_other_files(&fixture.target, &fixture.state));
}

fn date(path: &Path, milliseconds: u64) {
    let time = UNIX_EPOCH + Duration::from_millis(milliseconds);
    fs::File::open(path).unwrap().set_modified(time).unwrap();
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
fn a_result_is_dated_at_its_arrival_and_a_header_in_1970() {
    let (fixture, before) = (Fixture::new(), SystemTime::now());
    let for_editor = [
        "a.h",
        "g/b.cpp",
        "compile_commands.json",
        "_deps/e/include/Eigen/Dense",
    ];
    let results = ["a.csv", "r/app", "include/b.csv"];
    for member in for_editor.iter().chain(&results) {
        fixture.write(member, "1");
        date(&fixture.data.join(member), 1_000_000_000_000);
    }
    fs::hard_link(fixture.data.join("a.h"), fixture.data.join("linked.txt")).unwrap();

    assert_eq!(fixture.end_job(&[""]), "");
    assert!(
        for_editor
            .iter()
            .chain(&["g"])
            .all(|member| fixture.status(member).mtime() == 2)
    );
    assert!(
        results
            .iter()
            .all(|member| fixture.status(member).modified().unwrap() >= before)
    );
    assert!(
        ["r", "", "linked.txt"]
            .iter()
            .all(|member| fixture.status(member).mtime() > 1_000_000_000)
    );
    assert!(!has_other_files(&fixture.target, &fixture.state));
}

#[test]
fn only_a_build_stops_headers_and_nothing_stops_other_results() {
    let harmless = [
        ".rustc_info.json",
        "CACHEDIR.TAG",
        "notes.txt",
        "README",
        "plot.png",
        ".gitignore",
    ];
    let outputs = [
        "a.o",
        "libb.a",
        "app",
        "Makefile",
        "CMakeCache.txt",
        "build.ninja",
        "own.h",
    ];
    for name in harmless.iter().chain(&outputs) {
        let fixture = Fixture::new();
        fs::create_dir(&fixture.target).unwrap();
        fs::write(fixture.target.join(name), "").unwrap();
        fixture.write("a.h", "h");
        fixture.write("a.csv", "r");

        let (said, is_output) = (fixture.end_job(&[""]), outputs.contains(name));
        assert_eq!(said.contains(name), is_output, "{name}: {said}");
        assert_eq!(
            fixture.at_home(&["a.h", "a.csv"]),
            if is_output { "- r" } else { "h r" }
        );
        assert_eq!(fixture.end_job(&[""]), "");
    }
}

#[test]
fn an_obstacle_stops_only_its_own_result_and_is_named_each_time() {
    let fixture = Fixture::new();
    let members = ["changed", "directory", "file/a", "link/a", "open", "same", "z"];
    fixture.write("changed", "1");
    fixture.write("open", "1");
    fixture.end_job(&[""]);
    members.iter().for_each(|member| fixture.write(member, "2"));
    for (member, text) in [("changed", "own"), ("file", "own"), ("same", "2")] {
        fs::write(fixture.target.join(member), text).unwrap();
    }
    fs::create_dir(fixture.target.join("directory")).unwrap();
    symlink("../../outside", fixture.target.join("link")).unwrap();
    let _writer = fs::File::options()
        .append(true)
        .open(fixture.target.join("open"))
        .unwrap();

    for _ in 0..2 {
        let said = fixture.end_job(&[""]);
        assert_eq!(said.lines().count(), 5, "{said}");
        assert!(
            members[..5]
                .iter()
                .all(|member| said.contains(&format!("v/{member}: "))),
            "{said}"
        );
        assert_eq!(fixture.at_home(&members), "own - - - 1 2 2");
    }
}

#[test]
fn another_node_removes_nothing_and_brings_nothing_older() {
    let one = Fixture::new();
    let two = one.other("two", &one.target);
    let write = |node: &Fixture, text, seconds: u64| {
        node.write("a.csv", text);
        date(&node.data.join("a.csv"), seconds * 1000);
        node.end_job(&["*.csv"])
    };

    write(&one, "first", 200);
    assert_eq!(two.end_job(&["*.csv"]), "");
    assert!(write(&two, "older", 100).contains("a.csv: home keeps a newer version"));
    assert!(matches!(two.request("a.csv").unwrap_err().cause, Cause::Newer));
    assert_eq!(one.at_home(&["a.csv"]), "first");

    assert!(write(&two, "second", 300).contains("another version of a.csv"));
    assert_eq!(write(&one, "second", 500), "");
    assert_ne!(write(&two, "between", 400), "");
    assert_eq!(one.at_home(&["a.csv"]), "second");

    // A job may restore an earlier file in its own volume.
    assert!(write(&one, "restored", 50).contains("another version of a.csv"));
    let versions = [".afield-kept/1/a.csv", ".afield-kept/2/a.csv", "a.csv"];
    assert_eq!(one.at_home(&versions), "first second restored");
}

#[test]
fn jobs_on_other_nodes_name_an_outdated_result_too() {
    let one = Fixture::new();
    let two = one.other("two", &one.target);
    fs::create_dir(&one.target).unwrap();
    fs::write(one.target.join("a.csv"), "own").unwrap();
    one.write("a.csv", "result");

    assert!(one.end_job(&["*"]).contains("a.csv: home has its own file"));
    for _ in 0..2 {
        assert!(two.end_job(&["*"]).contains("the version on node one"));
    }
    date(&one.target.join("a.csv"), 1000);
    assert_eq!(two.end_job(&["*"]), "");
}

#[test]
fn a_vanished_result_stays_and_is_named_once() {
    let (fixture, members) = (Fixture::new(), ["a.csv", "a.h", "unselected.txt"]);
    for _ in 0..2 {
        members.iter().for_each(|member| fixture.write(member, "1"));
        assert_eq!(fixture.end_job(&["*"]), "");
        members
            .iter()
            .for_each(|member| fs::remove_file(fixture.data.join(member)).unwrap());

        assert!(fixture.end_job(&["a.*"]).contains("no longer has a.csv;"));
        assert_eq!(fixture.end_job(&["a.*"]), "");
        assert_eq!(fixture.at_home(&members), "1 1 1");
    }
}

#[test]
fn only_a_copied_journal_goes_with_its_database() {
    let (fixture, members) = (Fixture::new(), ["a.db", "a.db-wal"]);
    members.iter().for_each(|member| fixture.write(member, "1"));
    // SQLite gives a journal its database's mode.
    members
        .iter()
        .for_each(|member| chmod(&fixture.data.join(member), 0o755));
    fixture.end_job(&["a.db"]);
    assert_eq!(fixture.at_home(&members), "1 1");

    fs::remove_file(fixture.data.join("a.db-wal")).unwrap();
    fixture.write("a.db", "2");
    assert_eq!(fixture.end_job(&["a.db"]), "");
    assert_eq!(fixture.at_home(&members), "2 -");

    fs::write(fixture.target.join("a.db-wal"), "own").unwrap();
    fixture.write("a.db", "3");
    assert!(fixture.end_job(&["a.db"]).contains("journal of another version"));
    assert_eq!(fixture.at_home(&members), "2 own");
}

#[test]
fn a_name_alone_does_not_make_a_journal() {
    for (contents, stays, is_stopped) in [
        ("text", true, false),
        ("data\0", true, true),
        ("\x37\x7f\x06\0", false, false),
    ] {
        let fixture = Fixture::new();
        fixture.write("sales", "1");
        fixture.write("sales-wal", contents);
        fixture.end_job(&["*"]);

        fs::remove_file(fixture.data.join("sales-wal")).unwrap();
        fixture.write("sales", "22");
        assert_eq!(
            fixture.end_job(&["*"]).contains("journal of another version"),
            is_stopped
        );
        assert_eq!(fixture.target.join("sales-wal").exists(), stays);
        assert_eq!(fixture.at_home(&["sales"]), if is_stopped { "1" } else { "22" });
    }
}

#[test]
fn a_requested_copy_of_a_result_is_dated_at_its_arrival() {
    let fixture = Fixture::new();
    fixture.write("a.csv", "1");
    fixture.end_job(&["a.csv"]);
    fs::write(fixture.target.join("a.csv"), "own").unwrap();
    for member in ["a.csv", "other"] {
        fixture.write(member, "2");
        date(&fixture.data.join(member), 5000);
    }
    fixture.end_job(&["a.csv"]);

    let source = |request| fixture.serve(request);
    copy_requested(fixture.home(), &source, &[fixture.selection(&["*"], false)], true).unwrap();
    assert_eq!(fixture.at_home(&["a.csv"]), "2");
    assert!(fixture.status("a.csv").mtime() > 1_000_000_000);
    assert_eq!(fixture.status("other").mtime(), 5);
}

#[test]
fn a_program_is_no_journal() {
    let (fixture, members) = (Fixture::new(), ["bench", "bench-wal"]);
    members.iter().for_each(|member| fixture.write(member, "1"));
    chmod(&fixture.data.join("bench-wal"), 0o755);
    fixture.request("bench").unwrap();
    assert_eq!(fixture.at_home(&members), "1 -");
    assert!(fixture.request("bench-wal").unwrap().skipped.is_empty());

    fixture.write("bench", "2");
    assert_eq!(fixture.end_job(&["bench"]), "");
    assert_eq!(fixture.at_home(&members), "2 1");
}

#[test]
fn a_copy_follows_the_mode_of_its_source() {
    for member in ["app", "a.h"] {
        let fixture = Fixture::new();
        fixture.write(member, "1");
        chmod(&fixture.data.join(member), 0o644);
        fixture.end_job(&["*"]);
        let time = fixture.status(member).modified().unwrap();

        chmod(&fixture.data.join(member), 0o755);
        assert_eq!(fixture.end_job(&["*"]), "");
        assert_eq!(fixture.status(member).mode() & 0o777, 0o755);
        assert_eq!(fixture.status(member).modified().unwrap(), time);

        chmod(&fixture.target.join(member), 0o600);
        assert_eq!(fixture.end_job(&["*"]), "");
        assert_eq!(fixture.status(member).mode() & 0o777, 0o600);
    }
}

#[test]
fn both_kinds_of_copy_replace_each_others_files() {
    let (fixture, members) = (Fixture::new(), ["a.h", "app", "data.csv"]);
    for text in ["1", "2"] {
        members.iter().for_each(|member| fixture.write(member, text));
        assert_eq!(fixture.end_job(&["a*"]), "");
        assert_eq!(fixture.at_home(&members[..2]), format!("{text} {text}"));
        fixture.request("").unwrap();
    }

    fixture.write("a.h", "3");
    assert_eq!(fixture.end_job(&["a*"]), "");
    assert!(
        members[1..]
            .iter()
            .all(|member| fixture.status(member).mtime() > 1_000_000_000)
    );
}

#[test]
fn copies_follow_their_project_to_another_name_and_back() {
    let first = Fixture::new();
    let project = first.target.parent().unwrap();
    let (renamed, members) = (project.with_file_name("renamed"), ["a.h", "a.csv"]);
    let second = first.other("one", &renamed.join("v"));
    let latin1 = std::ffi::OsStr::from_bytes(b"caf\xe9.csv");
    let update = |fixture: &Fixture, text: &str| {
        members.iter().for_each(|member| fixture.write(member, text));
        fs::write(fixture.data.join(latin1), text).unwrap();
        assert!(!fixture.end_job(&["*"]).contains("cannot copy"));
        assert_eq!(fixture.at_home(&members), format!("{text} {text}"));
        assert_eq!(fs::read_to_string(fixture.target.join(latin1)).unwrap(), text);
    };

    update(&first, "1");
    fs::rename(project, &renamed).unwrap();
    assert!(!has_other_files(&second.target, &second.state));
    assert_eq!(second.end_job(&["*"]), "");
    update(&second, "2");
    fs::rename(&renamed, project).unwrap();
    update(&first, "3");

    // A new clone takes the path before the renamed project has its next job.
    fs::rename(project, &renamed).unwrap();
    fs::create_dir(project).unwrap();
    update(&first, "4");
    update(&second, "5");
}

#[test]
fn a_record_of_0_6_0_keeps_working() {
    for is_renamed in [false, true] {
        let fixture = Fixture::new();
        let members = ["a.h", "a.csv", "b.csv", "model.pt"];
        fs::create_dir(&fixture.target).unwrap();
        for (member, text) in members.iter().zip(["h1\n", "c1\n", "c2\n", "m1\n"]) {
            fs::write(fixture.target.join(member), text).unwrap();
            date(&fixture.target.join(member), 2000);
        }
        date(&fixture.target.join("model.pt"), 1_700_000_000_500);

        let stored = include_str!(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/stored/copies-0.6.0.json"
        ));
        let mut record: serde_json::Value = serde_json::from_str(stored).unwrap();
        let former = fixture.top.path().join("former/v");
        let directory = if is_renamed { &former } else { &fixture.target }
            .as_os_str()
            .as_bytes();
        record["directory"]["Unix"] = directory.into();
        let folder = fixture.state.join("copies");
        fs::create_dir_all(&folder).unwrap();
        fs::write(
            folder.join(&blake3::hash(directory).to_hex()[..32]),
            record.to_string(),
        )
        .unwrap();
        assert!(!has_other_files(&fixture.target, &fixture.state));

        // That release did not record from which node a result came.
        fixture.write("a.csv", "older");
        date(&fixture.data.join("a.csv"), 1_000_000);
        let said = fixture.end_job(&["*.csv"]);
        assert!(said.contains("a.csv: home keeps a newer version"), "{said}");
        assert_eq!(said.contains("no longer has b.csv"), !is_renamed);

        // It dated results in 1970.
        fixture.write("b.csv", "c2\n");
        date(&fixture.data.join("b.csv"), 1_000_000);
        fixture.end_job(&["b.csv"]);
        assert!(fixture.status("b.csv").mtime() > 1_000_000_000);

        for member in ["a.h", "a.csv", "model.pt"] {
            fixture.write(member, "new");
        }
        assert!(
            fixture
                .end_job(&["*"])
                .contains("another version of a.csv, model.pt;")
        );
        assert_eq!(fixture.at_home(&members), "new new c2\n new");
        assert_eq!(fixture.status("a.h").mtime(), 3);
    }
}
