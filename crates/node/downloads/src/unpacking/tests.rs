use std::io::Write;

use afield_content_cache::Policy;
use zip::write::SimpleFileOptions;

use super::*;
use crate::{Downloads, Permission};

fn tar_of(members: &[&[u8]]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (index, data) in members.iter().enumerate() {
        let mut header = tar::Header::new_gnu();
        header.set_size(data.len() as u64);
        let name = format!("{}/{index}", "long".repeat(40));
        archive.append_data(&mut header, name, *data).unwrap();
    }
    archive.into_inner().unwrap()
}

/// Writes the sizes after the data, as a wheel has them if it was built through a pipe.
fn zip_of(members: &[&[u8]]) -> Vec<u8> {
    let mut archive = zip::ZipWriter::new_stream(Vec::new());
    for (index, data) in members.iter().enumerate() {
        let options = SimpleFileOptions::default();
        archive.start_file(format!("pkg-{index}"), options).unwrap();
        archive.write_all(data).unwrap();
    }
    archive.finish().unwrap().into_inner()
}

type Unpack = fn(&Unpacker<'_>, &File) -> Result<(), Error>;

fn archives_of(members: &[&[u8]]) -> [(Vec<u8>, Unpack); 3] {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&tar_of(members)).unwrap();
    let package = zstd::encode_all(&tar_of(members)[..], 1).unwrap();
    [
        (zip_of(members), |it, file| it.zip(file)),
        (zip_of(&[&package]), |it, file| it.conda(file)),
        (gzip.finish().unwrap(), |it, file| {
            it.tar_gzip(BufReader::new(file))
        }),
    ]
}

/// Returns the result, and the size of what the cache then has.
fn unpack(
    (archive, how): &(Vec<u8>, Unpack),
    installed: &[&[u8]],
    bytes_max: u64,
) -> (Result<(), Error>, usize) {
    let directory = tempfile::tempdir().unwrap();
    let policy = Policy {
        directory: directory.path().join("cache"),
        most_bytes: 1 << 30,
        may_grow: false,
    };
    let store = Store::open(&policy, "home").unwrap();
    let file = store.temporary_file().unwrap();
    file.write_all_at(archive, 0).unwrap();

    let chunks = || installed.iter().flat_map(|file| file.chunks(CHUNK_BYTES));
    let all = Downloads::default();
    all.permit(Permission::PublicHosts);
    let id = all.add().unwrap();
    let named = chunks().map(|chunk| prefix(&hash(chunk)));
    all.name(id, named.collect(), true).unwrap();

    let unpacker = Unpacker::new(Download { all: &all, id }, &store, bytes_max).unwrap();
    let result = how(&unpacker, &file);
    let found = chunks().filter_map(|chunk| store.read(&hash(chunk)));
    let bytes = found.map(|chunk| chunk.len()).sum();
    assert_eq!(all.state.lock().progress[id].stored_bytes, bytes as u64);
    (result, bytes)
}

fn random(seed: u64, size: usize) -> Vec<u8> {
    let mut data = vec![0; size];
    fastrand::Rng::with_seed(seed).fill(&mut data);
    data
}

#[test]
fn exactly_the_named_chunks_are_stored() {
    let [library, whole, small, unwanted] =
        [3 * CHUNK_BYTES + 5, CHUNK_BYTES, 9, 70_000].map(|size| random(size as u64, size));
    // An installer has rewritten a path in one chunk.
    let mut patched = library.clone();
    patched[CHUNK_BYTES + 1] ^= 1;

    for archive in archives_of(&[&small, &[], &library, &unwanted, &whole]) {
        let (result, bytes) = unpack(&archive, &[&patched, &whole, &small], 1 << 20);
        result.unwrap();
        assert_eq!(bytes, 3 * CHUNK_BYTES + 5 + 9);
    }
}

#[test]
fn an_archive_that_expands_without_end_is_stopped() {
    let zeros = vec![0; 4 << 20];
    for members in [vec![&zeros[..]], vec![&[][..]; 3000]] {
        for archive in archives_of(&members) {
            let (result, _) = unpack(&archive, &[b"a"], 1 << 20);
            assert!(matches!(result, Err(Error::TooLarge)), "{result:?}");
        }
    }
}

#[test]
fn a_damaged_archive_stores_nothing_else() {
    let members = [random(1, 300), b"text ".repeat(200), random(2, 40)];
    let members = members.each_ref().map(Vec::as_slice);
    for (intact, how) in archives_of(&members) {
        for seed in 0..60 {
            let (mut generator, mut archive) = (fastrand::Rng::with_seed(seed), intact.clone());
            for _ in 0..generator.usize(1..4) {
                archive[generator.usize(..intact.len())] = generator.u8(..);
            }
            archive.truncate(generator.usize(..4 * intact.len()));

            let (_, bytes) = unpack(&(archive, how), &members, 1 << 20);
            assert!(bytes <= 1340, "seed {seed}");
        }
    }
}
