//! Answers the misses of detached jobs, and records them for the project's next submission.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_link::contents::SEGMENT_CHUNKS;
use afield_snapshot::calls::{Packed, Put};
use afield_snapshot::jobs::SnapshotState;
use afield_snapshot::tree::contents;
use afield_snapshot::{
    Answer, Entry, Hash, Id, KERNEL_DIRECTORIES, Kind, Miss, RawPath, Wanted, frames, hash,
};
use afield_sync::Mutex;

use super::link::Link;
use crate::hashes::{Hashed, is_passing, read_chunks};
use crate::records::{Node, Record, Use};
use crate::selection::WHOLE_BYTES_MAX;
use crate::{About, Result, scan, spawn};

/// Maximum number of misses that are answered at once. The others are still listed afterwards.
const OPEN_MAX: usize = 128;

/// How long the node may keep listing a miss that has been answered.
const ECHO_TIME: Duration = Duration::from_secs(2);

/// Maximum number of huge files whose reading is counted.
const COUNTED_MAX: usize = 4096;

#[derive(PartialEq, Eq, Hash, Clone)]
enum Subject {
    Miss(Id, Miss),
    /// The misses of a file's read-ahead overlap.
    Chunk(Hash),
}

#[derive(Default)]
pub struct Answers {
    /// The subjects that are being answered, and with a time those that have been.
    taken: Mutex<HashMap<Subject, Option<Instant>>>,
    /// The bytes that have been sent of each huge file.
    counted: Mutex<HashMap<RawPath, u64>>,
}

#[derive(Default)]
struct Reply {
    blobs: Vec<Vec<u8>>,
    answers: Vec<Answer>,
    used: Option<Use>,
}

impl Answers {
    /// Answers each new miss on its own thread, since a file system may hang.
    pub fn start(self: &Arc<Self>, node: &Node, link: &Arc<Link>, snapshot: &SnapshotState, record: &Record) {
        for wait in &snapshot.waits {
            let Some((miss, subjects)) = self.take(snapshot.id, wait.miss.clone()) else {
                continue;
            };
            let (this, node, link) = (Arc::clone(self), node.clone(), Arc::clone(link));
            let (id, project, finished) = (snapshot.id, record.project.clone(), subjects.clone());
            let started = spawn("answer", move || {
                this.answer(&node, &link, id, &project, &miss)
                    .unwrap_or_else(|error| tracing::warn!("{error}"));
                this.finish(finished);
            });
            if let Err(error) = started {
                tracing::warn!("{error}");
                self.finish(subjects);
            }
        }
    }

    /// Returns the part of a miss that nothing is being done about.
    fn take(&self, snapshot: Id, mut miss: Miss) -> Option<(Miss, Vec<Subject>)> {
        let mut taken = self.taken.lock();
        taken.retain(|_, done| done.is_none_or(|time| time.elapsed() < ECHO_TIME));
        let is_open = |(subject, done): &(&Subject, &Option<Instant>)| {
            done.is_none() && matches!(subject, Subject::Miss(..))
        };
        let own = Subject::Miss(snapshot, miss.clone());
        if taken.contains_key(&own) || taken.iter().filter(is_open).count() >= OPEN_MAX {
            return None;
        }

        let mut subjects = vec![own];
        if let Miss::Chunks(Wanted { chunks, .. }) = &mut miss {
            chunks.truncate(SEGMENT_CHUNKS as usize);
            chunks
                .first()
                .filter(|(_, chunk)| !taken.contains_key(&Subject::Chunk(*chunk)))?;
            chunks.retain(|(_, chunk)| !taken.contains_key(&Subject::Chunk(*chunk)));
            subjects.extend(chunks.iter().map(|(_, chunk)| Subject::Chunk(*chunk)));
        }
        taken.extend(subjects.iter().map(|it| (it.clone(), None)));
        Some((miss, subjects))
    }

    fn finish(&self, subjects: Vec<Subject>) {
        self.taken
            .lock()
            .extend(subjects.into_iter().map(|it| (it, Some(Instant::now()))));
    }

    fn answer(&self, node: &Node, link: &Link, snapshot: Id, project: &RawPath, miss: &Miss) -> Result<()> {
        let path = miss.path();
        let reply = match miss {
            // A job has the node's.
            _ if KERNEL_DIRECTORIES.iter().any(|it| path.starts_with(it)) => {
                Err(io::ErrorKind::PermissionDenied.into())
            }
            Miss::Listing(_) => listing(path),
            Miss::Entry(_) => entry(path),
            Miss::File(_) => file(path),
            Miss::Chunks(wanted) => self.chunks(wanted),
        };

        let reply = reply.at(path)?;
        if let Some(used) = &reply.used {
            node.add_use(project, used)
                .unwrap_or_else(|error| tracing::warn!("{error}"));
        }
        let put = Put {
            blobs: Packed::of(reply.blobs.iter().map(Vec::as_slice)).at(path)?,
            snapshot: Some(snapshot),
            answers: reply.answers,
        };
        super::call(node, link, put)
    }

    fn chunks(&self, wanted: &Wanted) -> io::Result<Reply> {
        let mut reply = Reply::default();
        for ((_, chunk), data) in wanted.chunks.iter().zip(read_chunks(wanted)?) {
            match data {
                Some(data) => reply.blobs.push(data),
                None => reply.answers.push(Answer::Lost(*chunk)),
            }
        }

        // A job may only have looked at the header of a huge file.
        let mut counted = self.counted.lock();
        if wanted.size > WHOLE_BYTES_MAX && counted.len() < COUNTED_MAX {
            let sent = counted.entry(wanted.path.clone()).or_default();
            let was_little = *sent < wanted.size / 2;
            *sent += wanted.bytes();
            reply.used = (was_little && *sent >= wanted.size / 2).then(|| Use::File(wanted.path.0.clone()));
        }
        Ok(reply)
    }
}

/// Separates the errors that a job gets from those after which home tries again.
fn lasting<T>(result: io::Result<T>) -> io::Result<Result<T, i32>> {
    match result {
        Err(error) if is_passing(&error) => Err(error),
        result => Ok(result.map_err(|error| error.raw_os_error().unwrap_or(libc::EIO))),
    }
}

fn listing(path: &RawPath) -> io::Result<Reply> {
    let data = lasting(scan::list(path, usize::MAX).and_then(|it| frames::encode(&it.unwrap_or_default())))?;
    Ok(Reply {
        answers: vec![Answer::Listing(
            path.clone(),
            data.as_ref().map(|data| hash(data)).map_err(|errno| *errno),
        )],
        blobs: data.into_iter().collect(),
        used: Some(Use::Listing(path.0.clone())),
    })
}

fn entry(path: &RawPath) -> io::Result<Reply> {
    Ok(Reply {
        answers: vec![Answer::Entry(
            path.clone(),
            lasting(scan::describe_path(path))?.unwrap_or_default(),
        )],
        used: Some(Use::Listing(path.0.clone())),
        ..Reply::default()
    })
}

fn file(path: &RawPath) -> io::Result<Reply> {
    let (mut reply, describe) = (Reply::default(), || -> io::Result<(Entry, Hashed)> {
        let hashed = Hashed::of(path)?;
        let entry =
            scan::describe_path(&path.canonicalize()?)?.ok_or(io::Error::from_raw_os_error(libc::ENOENT))?;
        let (kind, stamp) = (Kind::File(Some(contents(hashed.chunks()))), hashed.stamp);
        Ok((Entry { kind, stamp, ..entry }, hashed))
    });
    let described = lasting(describe())?;
    reply.answers.push(Answer::File(
        path.clone(),
        described.clone().map(|(entry, _)| entry),
    ));
    let Ok((entry, hashed)) = described else {
        return Ok(reply);
    };

    match hashed.chunks() {
        [] => {}
        // This saves a round trip. The node may have a larger file already.
        [only] => {
            let (path, size, chunks) = (path.clone(), entry.stamp.size, vec![(0, *only)]);
            let data = read_chunks(&Wanted { path, size, chunks })?.pop().flatten();
            reply
                .blobs
                .push(data.ok_or(io::Error::from_raw_os_error(libc::EAGAIN))?);
        }
        _ => reply.blobs.push(hashed.chunks.to_vec()),
    }
    if entry.stamp.size <= WHOLE_BYTES_MAX {
        reply.used = Some(Use::File(path.0.clone()));
        reply
            .answers
            .extend((hashed.chunks().len() > 1).then(|| Answer::Whole(path.clone(), entry)));
    }
    Ok(reply)
}
