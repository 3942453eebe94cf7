use afield_abi::fuse::EntryReply;
use zerocopy::FromBytes;

use super::super::listing;
use super::*;

fn name(directory: u64, name: &str) -> PrefetchKey {
    PrefetchKey::Name(directory, name.as_bytes().into())
}

fn open(inode: u64, executes: bool) -> PrefetchKey {
    let mut key = OpenKey::plain(inode, false);
    key.flags = if executes { OPEN_FOR_EXECUTION } else { 0 };
    PrefetchKey::Open(key)
}

fn file(inode: u64, handle: u64) -> HomeResource {
    HomeResource::Open(handle, OpenKey::plain(inode, false))
}

#[test]
fn an_answer_is_used_once() {
    let mut early = PrefetchCache::default();
    assert!(
        early
            .hold(name(1, "a"), Ok(vec![1]), HomeResource::Inode(7))
            .is_empty()
    );
    assert_eq!(early.take(&name(1, "b")), None);
    assert_eq!(early.take(&name(1, "a")), Some(Ok(vec![1])));
    assert_eq!(early.take(&name(1, "a")), None);
    assert!(early.by_inode.is_empty() && early.names.is_empty() && early.bytes == 0);
    // A duplicate reply releases the previous one.
    assert!(early.hold(open(7, true), Ok(vec![]), file(7, 40)).is_empty());
    assert_eq!(early.hold(open(7, true), Ok(vec![]), file(7, 41)), [file(7, 40)]);
    assert_eq!(early.open_file(7), Some(41));
    assert_eq!(early.take(&open(7, false)), Some(Ok(vec![])));
    early.hold(open(7, false), Ok(vec![]), file(7, 42));
    assert_eq!(early.take(&open(7, true)), None);
}

#[test]
fn changes_discard_prefetched_replies() {
    let fill = || {
        let mut early = PrefetchCache::default();
        early.hold(name(1, "a"), Ok(vec![]), HomeResource::Inode(7));
        early.hold(name(1, "b"), Ok(vec![]), HomeResource::Nothing);
        early.hold(name(7, "c"), Ok(vec![]), HomeResource::Inode(8));
        early.hold(open(8, false), Ok(vec![]), file(8, 40));
        early
    };
    let left = |early: &PrefetchCache| early.held.len();
    let mut one = fill();
    assert_eq!(one.changed(1, Cause::ForeignEntry(b"b")), [HomeResource::Nothing]);
    assert_eq!(left(&one), 3);
    // A lookup reply includes the inode's attributes, and a directory's attributes control access to its
    // names.
    assert_eq!(
        one.changed(7, Cause::Foreign),
        [HomeResource::Inode(7), HomeResource::Inode(8)]
    );
    assert_eq!(one.changed(8, Cause::Foreign), [file(8, 40)]);
    assert_eq!(left(&one), 0);
    assert_eq!(fill().changed(0, Cause::Everything).len(), 4);
    let mut early = fill();
    assert_eq!(early.mark_modified(8).len(), 2);
    assert_eq!(early.hold(open(8, false), Ok(vec![]), file(8, 41)), [file(8, 41)]);
    assert_eq!(
        early.hold(name(7, "d"), Ok(vec![]), HomeResource::Inode(8)),
        [HomeResource::Inode(8)]
    );
    early.forgotten(8);
    assert!(early.hold(open(8, false), Ok(vec![]), file(8, 41)).is_empty());
}

#[test]
fn a_lookup_for_mounts_is_reused_until_it_changes() {
    let fill = || {
        let mut cache = PrefetchCache::default();
        cache.hold(
            PrefetchKey::MountName(1, b"a"[..].into()),
            Ok(vec![1]),
            HomeResource::Inode(7),
        );
        cache
    };
    let mut cache = fill();
    assert_eq!(cache.take(&name(1, "a")), None);
    assert_eq!(cache.drop_mount_names(), [HomeResource::Inode(7)]);
    assert_eq!(cache.use_for_mount(1, b"a"), None);

    for (inode, cause) in [
        (1, Cause::ForeignEntry(b"a")),
        (1, Cause::Foreign),
        (7, Cause::Foreign),
        (0, Cause::Everything),
    ] {
        let mut cache = fill();
        for resource in [HomeResource::Inode(7), HomeResource::Taken(7)] {
            assert_eq!(cache.use_for_mount(1, b"a"), Some((Ok(vec![1]), resource)));
        }
        assert_eq!(cache.changed(inode, cause), [HomeResource::Taken(7)]);
        assert_eq!(cache.use_for_mount(1, b"a"), None);
    }
}

#[test]
fn the_names_of_a_listed_directory_last_until_they_change() {
    let mut cache = PrefetchCache::default();
    for directory in [1, 2] {
        let entries = listing::tests::encode_entries(&[("a", 10 + directory)]);
        cache.hold_listing(directory, Listing::parse(&entries, true).unwrap());
    }
    let names = cache.list(1, 0, 4096, false).unwrap();

    let released: HashSet<_> = (0..3 * EXPIRY_TICKS)
        .flat_map(|_| cache.trim())
        .filter_map(HomeResource::inode)
        .collect();
    assert_eq!(released, HashSet::from_iter([11, 12]));
    assert_eq!(cache.list(1, 0, 4096, false), Some(names));
    assert_eq!(cache.list(2, 0, 4096, false), None);

    cache.invalidate_name(1, b"b");
    assert_eq!(cache.list(1, 0, 4096, false), None);
}

#[test]
fn unused_prefetches_are_released() {
    let mut early = PrefetchCache::default();
    early.hold(name(1, "a"), Ok(vec![]), HomeResource::Inode(7));
    for _ in 0..EXPIRY_TICKS {
        assert!(early.trim().is_empty());
    }
    early.hold(name(1, "b"), Ok(vec![]), HomeResource::Nothing);
    assert_eq!(early.trim(), [HomeResource::Inode(7)]);
    assert_eq!(early.held.len(), 1);
    let mut back = 0;
    for number in 0..ANSWERS_MAX.get() {
        back += early
            .hold(name(1, &number.to_string()), Ok(vec![]), HomeResource::Nothing)
            .len();
    }
    assert_eq!((early.held.len(), back), (ANSWERS_MAX.get(), 1));
    for number in 0..100 {
        early.hold(
            name(2, &number.to_string()),
            Ok(vec![0; 1 << 20]),
            HomeResource::Nothing,
        );
    }
    assert!(early.bytes <= BYTES_MAX.get() && early.held.len() < 17);
}

/// Inserts, uses and invalidates prefetched FUSE replies at random. Checks that no stale reply is used,
/// and that each inode reference or file handle is consumed or released exactly once.
#[test]
fn random_histories_keep_count() {
    for seed in 1..300u64 {
        history(seed);
    }
}

/// A simulated file tree at home, with version counters that expose stale cached replies. Inodes 1 to 4
/// are directories, and 5 to 12 are files.
struct Home {
    random: fastrand::Rng,
    /// How many times the test has changed each inode's attributes or contents. `names` counts the
    /// changes to each directory entry.
    versions: HashMap<u64, u64>,
    names: HashMap<(u64, u64), u64>,
    /// The simulated home's FUSE lookup count for each inode.
    counted: HashMap<u64, i64>,
    open: HashSet<u64>,
    handles: u64,
}

impl Home {
    fn give(&mut self, seed: u64, back: Vec<HomeResource>) {
        for brought in back {
            match brought {
                HomeResource::Nothing | HomeResource::Taken(_) => {}
                HomeResource::Inode(inode) => {
                    let count = self.counted.entry(inode).or_default();
                    *count -= 1;
                    assert!(*count >= 0, "seed {seed}: {inode} given back too often");
                }
                HomeResource::Open(handle, _) => {
                    assert!(self.open.remove(&handle), "seed {seed}: {handle} closed twice");
                }
            }
        }
    }

    fn version(&self, inode: u64) -> u64 {
        self.versions.get(&inode).copied().unwrap_or(0)
    }

    fn name_version(&self, directory: u64, name: u64) -> u64 {
        self.names.get(&(directory, name)).copied().unwrap_or(0)
    }
}

fn history(seed: u64) {
    let mut home = Home {
        random: fastrand::Rng::with_seed(seed),
        versions: HashMap::default(),
        names: HashMap::default(),
        counted: HashMap::default(),
        open: HashSet::default(),
        handles: 0,
    };
    let mut early = PrefetchCache::default();
    // Each reply encodes the versions of its name, its directory's permissions and its inode.
    for _ in 0..400 {
        let directory = 1 + home.random.u64(..4);
        let (number, inode) = (home.random.u64(..6), 5 + home.random.u64(..8));
        let text = number.to_string();
        match home.random.u64(..9) {
            0 | 1 => {
                let words = [
                    inode,
                    home.name_version(directory, number),
                    home.version(directory),
                    home.version(inode),
                ];
                *home.counted.entry(inode).or_default() += 1;
                let back = early.hold(
                    name(directory, &text),
                    Ok(words.as_bytes().to_vec()),
                    HomeResource::Inode(inode),
                );
                home.give(seed, back);
            }
            2 => {
                home.handles += 1;
                let handle = home.handles;
                home.open.insert(handle);
                let words = [handle, home.version(inode)];
                let back = early.hold(
                    open(inode, false),
                    Ok(words.as_bytes().to_vec()),
                    file(inode, handle),
                );
                home.give(seed, back);
            }
            3 => {
                let entries: Vec<(String, u64)> =
                    (0..number).map(|each| (each.to_string(), 5 + each)).collect();
                for (_, inode) in &entries {
                    *home.counted.entry(*inode).or_default() += 1;
                }
                let entries: Vec<(&str, u64)> =
                    entries.iter().map(|(name, inode)| (&**name, *inode)).collect();
                let listing = Listing::parse(&listing::tests::encode_entries(&entries), true).unwrap();
                let back = early.hold_listing(directory, listing);
                home.give(seed, back);
            }
            4 | 5 => match early.take(&name(directory, &text)) {
                Some(Ok(body)) if body.len() == 32 => {
                    let words: Vec<u64> = body
                        .chunks(8)
                        .map(|word| u64::from_ne_bytes(word.try_into().unwrap()))
                        .collect();
                    let now = [
                        words[0],
                        home.name_version(directory, number),
                        home.version(directory),
                        home.version(words[0]),
                    ];
                    assert_eq!(words, now, "seed {seed}");
                    home.give(seed, vec![HomeResource::Inode(words[0])]);
                }
                Some(Ok(body)) => {
                    let entry = EntryReply::read_from_bytes(&body).unwrap();
                    let given = (entry.inode != 0).then_some(HomeResource::Inode(entry.inode));
                    home.give(seed, given.into_iter().collect());
                }
                Some(Err(_)) => unreachable!(),
                None => {}
            },
            6 => {
                if let Some(Ok(body)) = early.take(&open(inode, false)) {
                    let word = |at: usize| u64::from_ne_bytes(body[at..][..8].try_into().unwrap());
                    assert_eq!(word(8), home.version(inode), "seed {seed}");
                    assert!(home.open.remove(&word(0)));
                }
            }
            7 => {
                let (inode, cause) = match home.random.u64(..8) {
                    0 => (0, Cause::Everything),
                    1..4 => (directory, Cause::ForeignEntry(text.as_bytes())),
                    4 | 5 => (inode, Cause::Foreign),
                    _ => (directory, Cause::Foreign),
                };
                match cause {
                    Cause::Everything => {
                        (1..=12).for_each(|inode| *home.versions.entry(inode).or_default() += 1);
                    }
                    Cause::Foreign => *home.versions.entry(inode).or_default() += 1,
                    _ => *home.names.entry((directory, number)).or_default() += 1,
                }
                let back = early.changed(inode, cause);
                home.give(seed, back);
            }
            _ => {
                let back = match home.random.u64(..3) {
                    0 => early.mark_modified(inode),
                    1 => {
                        early.forgotten(inode);
                        early.trim()
                    }
                    _ => early.trim(),
                };
                home.give(seed, back);
            }
        }
        let listed: u64 = early.held.values().map(|held| held.bytes() as u64).sum();
        assert_eq!(listed, early.bytes as u64, "seed {seed}");
    }
    let back = early.invalidate_all();
    home.give(seed, back);
    assert!(home.open.is_empty(), "seed {seed}");
    assert!(home.counted.values().all(|count| *count == 0), "seed {seed}");
    assert!(
        early.by_inode.is_empty() && early.names.is_empty() && early.numbers.is_empty() && early.bytes == 0
    );
}
