//! Runs home's side of a copy against the node's, and against a node that lies.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;

use afield_confine::copies::{CopyError, copy_changes, has_other_files};
use afield_devices::Volumes;
use afield_link::copies::{Entry, EntryKind, Listing, Part, Stamp};
use afield_link::wire;

use super::*;

struct Fixture {
    top: tempfile::TempDir,
    guard: Guard,
    state: PathBuf,
    /// The volume's directory at home, and on the node.
    target: PathBuf,
    data: PathBuf,
    volumes: Volumes,
}

impl Fixture {
    fn new() -> Self {
        let top = tempfile::tempdir().unwrap();
        let root = top.path().canonicalize().unwrap();
        let (target, volumes) = (root.join("project/v"), Volumes::new(&root.join("node"), None));
        let path = target.to_str().unwrap();
        let folder = volumes.path().join(&blake3::hash(path.as_bytes()).to_hex()[..32]);

        for directory in [&folder.join("data"), &root.join("project"), &root.join("outside")] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(folder.join("volume"), format!("afield-volume 1\n{path}")).unwrap();
        Self {
            top,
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
        }
    }

    fn serve(&self, request: CopyRequest) -> Result<CopyReply, Cause> {
        Ok(self.volumes.copy(&request).unwrap())
    }

    /// Copies `*.h` from a node that sends this listing, and these parts for each read.
    fn copy_from(&self, listing: &Listing, parts: &[Part]) -> Result<Outcome, CopyError> {
        let source = |request| match request {
            CopyRequest::List { .. } => Ok(CopyReply::Listing(listing.clone())),
            CopyRequest::Read { .. } => Ok(CopyReply::Parts(parts.to_vec())),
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
