use afield_link::secure::Fingerprint;

use super::*;

/// The location of a store, which creates the directory itself.
struct StoreDirectory {
    path: PathBuf,
    _parent: tempfile::TempDir,
}

impl StoreDirectory {
    fn new() -> Self {
        let parent = tempfile::tempdir().unwrap();
        Self {
            path: parent.path().join("store"),
            _parent: parent,
        }
    }

    fn store(&self, home: &str, most_bytes: u64) -> Store {
        let policy = Policy {
            directory: self.path.clone(),
            most_bytes,
            may_grow: false,
        };
        let key = Fingerprint::from_bytes(hash(home.as_bytes()));
        Store::open(&policy, &key.to_hex()).unwrap()
    }
}

fn piece(number: usize) -> Vec<u8> {
    let mut piece = vec![0; 1000];
    piece[..8].copy_from_slice(&number.to_le_bytes());
    piece
}

fn keep(store: &Store, piece: &[u8]) -> Hash {
    let hash = hash(piece);
    store.add([(hash, piece)]).unwrap();
    hash
}

#[test]
fn chunks_are_shared_between_sessions() {
    let place = StoreDirectory::new();
    let wanted = keep(&place.store("a", 1 << 20), &piece(1));
    let other = place.store("a", 1 << 20);
    assert_eq!(other.read(&wanted), Some(piece(1)));
    assert_eq!(other.read(&hash(b"other")), None);
    assert_eq!(other.add([(wanted, &piece(1)[..])]).unwrap(), 0);
}

#[test]
fn evictions_are_remembered_until_the_home_clears_its_part() {
    let place = StoreDirectory::new();
    let store = place.store("a", 10_000);
    let mut lost = Vec::from_iter((0..30).map(|number| keep(&store, &piece(number))));
    lost.retain(|hash| store.read(hash).is_none());
    assert!(lost.len() >= 20);

    let later = place.store("a", 10_000);
    assert_eq!(later.count_evicted(lost.iter()), lost.len());
    assert_eq!(later.count_evicted([hash(b"new")].iter()), 0);
    assert_eq!(place.store("b", 10_000).count_evicted(lost.iter()), 0);
    later.clear().unwrap();
    assert_eq!(later.count_evicted(lost.iter()), 0);
}

#[test]
fn a_requested_chunk_outlasts_its_eviction() {
    let place = StoreDirectory::new();
    let store = place.store("a", 1 << 20);
    let wanted = keep(&store, &piece(1));
    let requested = store.request(&wanted).unwrap();

    store.clear().unwrap();
    assert!(store.request(&wanted).is_none());
    assert_eq!(requested.read(), Some(piece(1)));
}

#[test]
fn a_home_does_not_see_what_another_has_sent() {
    let place = StoreDirectory::new();
    let (one, other) = (place.store("a", 1 << 20), place.store("b", 1 << 20));
    let wanted = keep(&one, &piece(1));
    assert_eq!(other.read(&wanted), None);
}

#[test]
fn store_is_private_to_its_owner() {
    let place = StoreDirectory::new();
    let store = place.store("a", 1 << 20);
    let path = store.path(&keep(&store, &piece(1)));
    let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
    assert_eq!(mode(&path), 0o600);
    assert_eq!(mode(path.parent().unwrap()), 0o700);
    assert_eq!(mode(&place.path), 0o700);
    fs::set_permissions(&place.path, Permissions::from_mode(0o755)).unwrap();
    let policy = Policy {
        directory: place.path.clone(),
        most_bytes: 1,
        may_grow: false,
    };
    assert!(matches!(Store::open(&policy, "a"), Err(StoreError::Shared(_))));
}

#[test]
fn damage_is_seen_and_repaired() {
    let place = StoreDirectory::new();
    let store = place.store("a", 1 << 20);
    let wanted = keep(&store, &piece(1));
    let path = store.path(&wanted);
    let mut changed = piece(1);
    changed[500] ^= 1;
    let long = vec![1; 10 << 20];
    for damage in [&changed[..], &changed[..10], b"", &long] {
        fs::write(&path, damage).unwrap();
        assert_eq!(store.read(&wanted), None);
        assert!(!path.exists());
        keep(&store, &piece(1));
        assert_eq!(store.read(&wanted), Some(piece(1)));
    }
    // Symbolic links are not followed, and special files do not block the read.
    fs::remove_file(&path).unwrap();
    std::os::unix::fs::symlink("/dev/zero", &path).unwrap();
    assert_eq!(store.read(&wanted), None);
}

/// Returns the total size of all cached chunks, including temporary files.
fn bytes_in(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).unwrap().flatten();
    entries
        .map(|entry| match entry.path() {
            path if path.is_dir() => bytes_in(&path),
            path if path.ends_with("total") || path == evicted::path_in(directory) => 0,
            // A session may have removed the file in the meantime.
            path => fs::metadata(path).map_or(0, |status| status.len()),
        })
        .sum()
}

#[test]
fn eviction_drops_unused_chunks_first() {
    let place = StoreDirectory::new();
    let store = place.store("a", 100_000);
    let hashes: Vec<Hash> = (0..100).map(|number| keep(&store, &piece(number))).collect();
    let old = SystemTime::now() - Duration::from_hours(2);
    for (number, hash) in hashes.iter().enumerate() {
        let file = File::open(store.path(hash)).unwrap();
        file.set_modified(old + Duration::from_secs(number as u64))
            .unwrap();
    }
    // Use the oldest piece again.
    assert!(store.read(&hashes[0]).is_some());
    let other = place.store("b", 100_000);
    let new = keep(&other, &piece(1000));
    assert!(other.read(&new).is_some());
    assert!(store.read(&hashes[0]).is_some());
    assert!(store.read(&hashes[1]).is_none());
    assert!(store.read(&hashes[99]).is_some());
    for number in 0..300 {
        keep(&store, &piece(2000 + number));
        assert!(bytes_in(&place.path) <= 100_000);
    }
    // A piece that is larger than the limit.
    let large = vec![0; CHUNK_BYTES];
    let small = place.store("c", 1000);
    let error = small.add([(hash(&large), &large[..])]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
}

#[test]
fn a_scan_that_does_not_quite_fit_mostly_hits() {
    let place = StoreDirectory::new();
    let store = place.store("a", 400_000);
    let scan = || {
        let misses = (0..440)
            .map(piece)
            .filter(|piece| store.read(&hash(piece)).is_none());
        misses.inspect(|piece| _ = keep(&store, piece)).count()
    };
    assert_eq!(scan(), 440);
    assert!((0..3).all(|_| scan() < 300));
}

#[test]
fn the_bound_holds_after_a_session_has_ended_while_it_wrote() {
    let place = StoreDirectory::new();
    let store = place.store("a", 10_000);
    let first = store.path(&keep(&store, &piece(0)));
    let unfinished = first.with_file_name(format!("{}1-0", quota::UNFINISHED));
    store.quota.lock().unwrap().reserve(1000).unwrap();
    fs::write(&unfinished, piece(1)).unwrap();
    for number in 2..30 {
        keep(&store, &piece(number));
        assert!(bytes_in(&place.path) <= 10_000, "with piece {number}");
    }
    assert!(!unfinished.exists());
}

#[test]
fn wrong_total_is_corrected() {
    let place = StoreDirectory::new();
    let store = place.store("a", 10_000);
    for total in [u64::MAX, 0, 5] {
        fs::write(place.path.join("total"), total.to_le_bytes()).unwrap();
        for number in 0..30 {
            let wanted = keep(&store, &piece(number));
            assert!(store.read(&wanted).is_some());
        }
    }
    fs::write(place.path.join("total"), b"").unwrap();
    keep(&store, &piece(1));
}

#[test]
fn eviction_clearing_and_removal_leave_other_files() {
    let place = StoreDirectory::new();
    let (own, hashed) = (place.store("a", 1).directory, "c".repeat(62));
    let others = [
        place.path.join("total"),
        place.path.join("objects/ab").join(&hashed),
        own.join("total"),
        own.join("ab/notes"),
        own.join("ab/.unfinished-essay"),
        own.join("d".repeat(32)).join(&hashed),
    ];
    for path in &others {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "1234567\n").unwrap();
    }

    let mut store = place.store("a", 5000);
    store.limit(4000).unwrap();
    for number in 0..30 {
        assert!(store.read(&keep(&store, &piece(number))).is_some());
    }
    let unfinished = own.join("ab/.unfinished-aB3xYz.part");
    fs::write(&unfinished, piece(1)).unwrap();
    store.clear().unwrap();
    assert!(store.bytes().unwrap() == 0 && !unfinished.exists());
    store.remove().unwrap();
    for path in &others {
        assert_eq!(fs::read(path).unwrap(), b"1234567\n", "{path:?}");
    }
}

#[test]
fn threads_of_one_session_count_all_their_pieces() {
    let place = StoreDirectory::new();
    let store = &place.store("a", 1_000_000);
    std::thread::scope(|scope| {
        for first in [0, 200] {
            scope.spawn(move || {
                for number in first..first + 200 {
                    keep(store, &piece(number));
                }
            });
        }
    });
    assert_eq!(
        fs::read(place.path.join("total")).unwrap(),
        400_000u64.to_le_bytes()
    );
}

#[test]
fn sessions_do_not_disturb_each_other() {
    let place = StoreDirectory::new();
    let threads: Vec<_> = (0..4)
        .map(|_| {
            // Open the store separately, as another process would: the lock belongs to the open file.
            let store = place.store("a", 20_000);
            std::thread::spawn(move || {
                for number in 0..200 {
                    let wanted = keep(&store, &piece(number % 40));
                    if let Some(found) = store.read(&wanted) {
                        assert_eq!(found, piece(number % 40));
                    }
                }
            })
        })
        .collect();
    for thread in threads {
        thread.join().unwrap();
    }
    assert!(bytes_in(&place.path) <= 20_000);
}

#[test]
fn a_home_limits_and_clears_only_its_own_part() {
    let directory = StoreDirectory::new();
    let [mut own, other] = ["own", "other"].map(|home| directory.store(home, 1_000_000));
    for number in 0..20 {
        keep(&own, &piece(number));
        keep(&other, &piece(number));
    }

    own.limit(10_000).unwrap();
    assert_eq!(own.bytes().unwrap(), 9000);
    for number in 20..40 {
        assert!(own.read(&keep(&own, &piece(number))).is_some());
        assert!(own.bytes().unwrap() <= 10_000);
    }

    own.clear().unwrap();
    assert_eq!(own.bytes().unwrap(), 0);
    assert!(own.read(&keep(&own, &piece(0))).is_some());
    own.remove().unwrap();
    assert_eq!(other.bytes().unwrap(), 20_000);
    other.remove().unwrap();
    fs::remove_dir(&directory.path).unwrap();
}
