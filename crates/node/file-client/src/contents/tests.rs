use afield_abi::fuse::{Opcode, ReplyHeader};
use zerocopy::FromBytes;

use super::tasks::whole_pieces;
use super::*;

fn version(size: u64) -> Version {
    Version {
        inode: 2,
        number: 1,
        size,
        is_private: false,
    }
}

fn reading(version: Version, offset: u64, size: usize) -> CachedRead {
    CachedRead {
        unique: 7,
        offset,
        size,
        from: offset,
        forgoes_hashes: false,
        job: afield_linux::Pid::NONE,
        fetch: Fetch {
            version,
            pieces: 0..0,
        },
    }
}

fn data(size: usize) -> Vec<u8> {
    (0..size).map(|at| (at / 7) as u8 ^ (at >> 12) as u8).collect()
}

/// Checks a reply's header and returns its data.
fn body(reply: &[u8]) -> &[u8] {
    let (header, body) = ReplyHeader::read_from_prefix(reply).unwrap();
    assert_eq!(
        (header.length as usize, header.error, header.unique),
        (reply.len(), 0, 7)
    );
    body
}

fn manifest(size: u64) -> Manifest {
    let (path, info) = (&[][..], ContentInfo::Nothing);
    Manifest::new(
        version(size),
        &contents::Contents {
            size,
            path,
            info,
            is_private: false,
        },
    )
}

#[test]
fn reply_is_assembled_from_chunks() {
    let file = data(3 * CHUNK_BYTES + 100);
    let pieces: Vec<Arc<[u8]>> = file.chunks(CHUNK_BYTES).map(Arc::from).collect();
    let mut known = manifest(file.len() as u64);
    known.set_hashes(&pieces.iter().map(|piece| hash(piece)).collect::<Vec<_>>());
    for (offset, size) in [
        (0, 1),
        (0, file.len()),
        (CHUNK_BYTES - 1, 2),
        (CHUNK_BYTES, CHUNK_BYTES),
        (5000, 2 * CHUNK_BYTES),
        (3 * CHUNK_BYTES + 50, 4096),
        (file.len() - 1, 4096),
        (file.len(), 4096),
        (file.len() + 5 * CHUNK_BYTES, 4096),
    ] {
        let reading = reading(known.version, offset as u64, size);
        let hashes = known.hashes(reading.offset, size).unwrap();
        let wanted: Vec<_> = hashes
            .iter()
            .map(|(index, _)| Arc::clone(&pieces[*index as usize]))
            .collect();
        let end = (offset + size).min(file.len());
        assert_eq!(
            body(&reading.reply(&wanted)),
            &file[offset.min(end)..end],
            "{offset} {size}"
        );
    }
}

#[test]
fn requests_to_home_are_chunk_aligned() {
    let request = |offset, size| {
        let header = RequestHeader {
            opcode: Opcode::Read as u32,
            ..RequestHeader::default()
        };
        let read = ReadRequest {
            offset,
            size,
            ..ReadRequest::default()
        };
        encode(header, &[read.as_bytes()])
    };
    let widened = |bytes: u64, offset: u64, size: u32| {
        let mut request = request(offset, size);
        let reading = Contents::default().widen(
            reading(version(bytes), offset, size as usize),
            &mut Request::parse(&mut request).unwrap(),
        );
        let (read, _) = ReadRequest::read_from_prefix(&request[size_of::<RequestHeader>()..]).unwrap();
        assert_eq!(read.offset, reading.from);
        (read.offset, read.size)
    };
    let piece = CHUNK_BYTES as u64;
    assert_eq!(widened(100, 0, 4096), (0, CHUNK_BYTES as u32));
    assert_eq!(
        widened(10 << 20, piece + 1, 32 << 10),
        (piece, CHUNK_BYTES as u32)
    );
    // Small reads from a large file are not expanded.
    assert_eq!(widened(10 << 20, piece + 4096, 4096), (piece + 4096, 4096));
    // A read is not expanded beyond the maximum reply size or if its end would overflow.
    assert_eq!(widened(10 << 20, 1, 1 << 20), (1, 1 << 20));
    assert_eq!(widened(100, u64::MAX - 5, 4096).0, u64::MAX - 5);
}

#[test]
fn only_whole_chunks_of_this_file_are_accepted() {
    let file = data(2 * CHUNK_BYTES + 100);
    let size = file.len() as u64;
    let whole = |from: usize, end: usize| -> Vec<u64> {
        let pieces = whole_pieces(size, from as u64, &file[from..end]);
        pieces
            .inspect(|(index, piece)| {
                let begin = *index as usize * CHUNK_BYTES;
                assert_eq!(*piece, &file[begin..begin + piece.len()]);
            })
            .map(|(index, _)| index)
            .collect()
    };
    assert_eq!(whole(0, file.len()), [0, 1, 2]);
    assert_eq!(whole(0, file.len() - 1), [0, 1]);
    assert_eq!(whole(1, file.len()), [1, 2]);
    assert_eq!(whole(1, CHUNK_BYTES), []);
    // The file has grown, so the data belongs to another version.
    let grown = data(2 * CHUNK_BYTES + 101);
    assert_eq!(whole_pieces(size, 0, &grown).count(), 0);
    assert_eq!(whole_pieces(size, u64::MAX, &grown).count(), 0);
}

#[test]
fn manifest_from_home_is_not_replaced() {
    let mut known = manifest(2 * CHUNK);
    assert!(known.hashes(0, 1).is_none());
    let (right, wrong) = (hash(b"right"), hash(b"wrong"));
    assert!(known.learn(0, &right));
    assert!(known.learn(0, &right));
    assert!(!known.learn(0, &wrong));
    assert!(!known.learn(2, &wrong));
    assert_eq!(known.hashes(0, CHUNK_BYTES), Some(vec![(0, right)]));
    assert_eq!(known.hashes(0, CHUNK_BYTES + 1), None);
}

/// Returns a cache of 2 GiB in which a file of `size` bytes has been opened without hashes.
fn with_large_file(size: u64) -> Contents {
    let (path, info) = (&[][..], ContentInfo::Nothing);
    let mut cache = Contents {
        cache_bytes: 2 << 30,
        ..Contents::default()
    };
    let told = contents::Contents {
        size,
        path,
        info,
        is_private: false,
    };
    cache.opened(2, &told, None);
    cache
}

fn step_at(cache: &mut Contents, offset: u64, size: usize) -> Step {
    cache.step(&reading(cache.files[&2].version, offset, size))
}

#[test]
fn requested_hashes_are_used_only_for_their_version() {
    let (size, hashes) = (1 << 30, &[hash(b"a"); contents::SEGMENT_CHUNKS as usize]);
    let answer = |size| Some(contents::Segment { size, hashes });
    let query = |cache: &mut Contents, offset| match step_at(cache, offset, CHUNK_BYTES) {
        Step::Query(query) => query,
        other => panic!("{other:?}"),
    };
    let cache = &mut with_large_file(size);

    let outdated = query(cache, 0);
    cache.all_changed();
    cache.add_segment(outdated, answer(size));
    // Not even the size is certain.
    query(cache, size);

    let current = query(cache, 0);
    cache.add_segment(current, answer(size));
    assert!(matches!(step_at(cache, 0, CHUNK_BYTES), Step::Load(_)));

    for last in [answer(size + 1), None] {
        let cache = &mut with_large_file(size);
        cache.all_changed();
        let current = query(cache, 0);
        cache.add_segment(current, last);
        assert!(cache.files.is_empty());
    }
}

#[test]
fn scattered_reads_of_a_large_file_fetch_nothing_else() {
    let cache = &mut with_large_file(1 << 30);
    for index in 1..500 {
        let read = reading(version(1 << 30), index << 20, 4096);
        let ahead = cache.look_ahead(&read);
        assert!(ahead.next.is_empty() && ahead.likely.is_empty() && ahead.queries.is_empty());
        assert!(cache.is_sparse(&read));
        assert!(matches!(cache.step(&read), Step::Ask));
    }
}

#[test]
fn a_sequential_reader_finds_hashes_and_cached_chunks_in_memory() {
    let (size, read_bytes) = (64 << 20, 2 * CHUNK_BYTES);
    let (cache, piece) = (&mut with_large_file(size), Arc::<[u8]>::from(data(CHUNK_BYTES)));
    let answer = |cache: &mut Contents, query: Query| {
        let chunks = contents::Segment::chunks(size, query.segment);
        let hashes = &Vec::from_iter(chunks.map(|index| hash(&index.to_le_bytes())));
        cache.add_segment(query, Some(contents::Segment { size, hashes }));
    };
    let reader = Reader {
        header: RequestHeader::default(),
        record: ReadRequest::default(),
        job: afield_linux::Pid::NONE,
    };
    for segment in 0..2 {
        let Step::Query(query) = step_at(cache, segment * contents::SEGMENT_BYTES, read_bytes) else {
            panic!("the hashes are unknown");
        };
        answer(cache, query);
    }

    let mut loads = 0;
    for offset in (0..size).step_by(read_bytes) {
        let read = reading(version(size), offset, read_bytes);
        let ahead = cache.look_ahead(&read);
        assert!(
            offset < 1 << 20 || matches!(cache.step(&read), Step::Reply(_)),
            "{offset}"
        );

        ahead.queries.into_iter().for_each(|query| answer(cache, query));
        for fetch in ahead.next {
            assert_eq!(cache.query_for_fetch(&fetch), None);
            let mut load = cache.search_disk(&fetch, reader, true).unwrap();
            for chunk in &mut load.chunks {
                chunk.found = Found::Data(Arc::clone(&piece));
            }
            assert!(cache.loaded(&load).is_empty());
            loads += 1;
        }
    }
    assert!(loads <= 2 * (size >> 20), "{loads}");
    assert_eq!(cache.in_flight_bytes, 0);
}

#[test]
fn a_file_beyond_the_limit_is_not_hashed_and_is_reported_once() {
    let cache = &mut with_large_file(1 << 50);
    assert!(matches!(step_at(cache, 0, CHUNK_BYTES), Step::Ask));
    assert_eq!(cache.take_warning(2), None);

    cache
        .files
        .get_mut(&2)
        .unwrap()
        .set_hashes(&vec![hash(b"a"); 5000]);
    assert_eq!([(); 2].map(|()| cache.take_warning(2)), [Some(1 << 50), None]);
}

#[test]
fn the_pool_is_bounded() {
    let mut pool = Pool::default();
    let piece: Arc<[u8]> = vec![0; CHUNK_BYTES].into();
    let name = |number: u32| hash(&number.to_le_bytes());
    for number in 0..1000 {
        pool.add(name(number), Arc::clone(&piece));
        pool.add(name(number), Arc::clone(&piece));
    }
    let held = (0..1000)
        .filter(|number| pool.get(&name(*number)).is_some())
        .count();
    assert_eq!(held, (24 << 20) / CHUNK_BYTES);
    assert!(pool.get(&name(999)).is_some());
}
