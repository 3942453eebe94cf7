//! Counts the tokens that a program has taken from the job server of make, cargo or ninja.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering::SeqCst;

use afield_home_sys::process;
use rustix::fs::{FileType, Mode, OFlags};

use crate::EffectJournal;
use crate::journal::Word;
use crate::streams::{FileId, file_id};

/// The environment variables that name a job server, in order of precedence.
const VARIABLES: [&str; 3] = ["CARGO_MAKEFLAGS", "MAKEFLAGS", "MFLAGS"];

/// The job server of a build tool such as make. It is a pipe or FIFO that limits parallelism: a program must
/// read a one-byte token before starting another thread or process.
#[derive(Debug)]
pub struct JobServer {
    /// The device and inode number of the pipe that holds make's job server tokens.
    pub id: FileId,
    /// A path that opens make's job server for writing: either its FIFO, or the `/proc` link to the inherited
    /// write end of its pipe.
    path: OsString,
}

impl JobServer {
    /// Finds the job server that this process has inherited.
    pub fn inherited() -> Option<Self> {
        let path = VARIABLES
            .iter()
            .find_map(|name| path_in(std::env::var_os(name)?.as_bytes()))?;
        let status = rustix::fs::stat(&path).ok()?;
        let id = (status.st_dev, status.st_ino);
        (FileType::from_raw_mode(status.st_mode) == FileType::Fifo).then_some(Self { id, path })
    }

    /// Returns to make's job server the tokens that a program held when its node was lost. The job server's
    /// pipe must still be open under its inherited descriptor numbers.
    pub fn return_tokens(&self, journal: &EffectJournal) {
        let held = (journal.word(Word::Tokens).swap(0, SeqCst) as i64).clamp(0, libc::PIPE_BUF as i64);
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        if let Ok(pipe) = rustix::fs::open(&self.path, flags, Mode::empty())
            && file_id(pipe.as_fd()) == Some(self.id)
        {
            // If this fails, the build merely continues with less parallelism.
            if let Err(error) = File::from(pipe).write(&vec![journal.get(Word::Token) as u8; held as usize]) {
                tracing::warn!("cannot return {held} tokens to the job server: {error}");
            }
        }
    }
}

/// Parses a `MAKEFLAGS` value, and returns a path for opening make's job server.
fn path_in(flags: &[u8]) -> Option<OsString> {
    let value = flags.rsplit(|&byte| byte == b' ').find_map(|word| {
        word.strip_prefix(b"--jobserver-auth=")
            .or_else(|| word.strip_prefix(b"--jobserver-fds="))
    })?;
    if let Some(path) = value.strip_prefix(b"fifo:") {
        return Some(OsStr::from_bytes(path).to_owned());
    }
    let (read, write) = str::from_utf8(value).ok()?.split_once(',')?;
    // make closes the descriptors for most recipes, and their numbers may have been reused.
    let id = |number: &str| {
        let number: RawFd = number.parse().ok().filter(|&number| process::is_open(number))?;
        file_id(process::borrow(number))
    };
    (id(read)? == id(write)?).then(|| format!("/proc/self/fd/{write}").into())
}

impl EffectJournal {
    /// Records that the program has read `tokens` from its job server.
    pub fn took_tokens(&self, tokens: &[u8]) {
        if let Some(&token) = tokens.first() {
            self.set(Word::Token, token.into());
            self.word(Word::Tokens).fetch_add(tokens.len() as u64, SeqCst);
        }
    }

    /// Records that the program has returned `count` tokens to the jobserver of a build tool such as `make`.
    pub fn gave_tokens(&self, count: usize) {
        self.word(Word::Tokens).fetch_sub(count as u64, SeqCst);
    }
}
