//! The protocols that programs rely on: a counter under each kind of lock, and tasks that are claimed exactly once.
//!
//! A process that reads a counter's value under its lock, or claims a task, gets a *token*. No two may get the same one.

use fastrand::Rng;
use libc::{O_CREAT, O_EXCL, O_RDWR, O_WRONLY};

use crate::script::Call::{self, *};

/// Number of kinds of lock.
const KINDS: u8 = 6;

/// The conventions that all processes of a run follow.
pub struct Protocol {
    kind: u8,
    /// It exists from the start, or the first process makes it.
    directory: &'static str,
}

impl Protocol {
    pub fn new(random: &mut Rng) -> Self {
        Self {
            kind: random.u8(..KINDS),
            directory: ["d", "n", "n"][random.usize(..3)],
        }
    }

    /// Returns the calls that take and release `name`.
    fn lock(&self, name: String) -> (Vec<Call>, Call) {
        match self.kind {
            0 => (
                vec![Open(name.clone(), O_WRONLY | O_CREAT | O_EXCL)],
                Unlink(name),
            ),
            1 => (vec![Mkdir(name.clone())], Rmdir(name)),
            2 => (vec![Symlink(name.clone(), 1)], Unlink(name)),
            3 => (vec![Link("a".into(), name.clone())], Unlink(name)),
            4 => (vec![Rename("a".into(), name.clone())], Rename(name, "a".into())),
            _ => (Vec::new(), Unlock),
        }
    }

    pub fn count(&self) -> Call {
        let (mut calls, release) = self.lock(format!("{}/lock", self.directory));
        calls.push(Open(format!("{}/counter", self.directory), O_RDWR | O_CREAT));
        calls.extend((release == Unlock).then_some(Lock));
        calls.extend([Increment, release, Close]);
        Section(calls)
    }

    fn claim(&self, task: usize) -> Call {
        let (new, old) = (
            format!("{}/task{task}", self.directory),
            ["d/a", "d/b", "d/c"][task % 3].to_owned(),
        );
        let (calls, name) = match self.kind {
            0..4 => (self.lock(new.clone()).0, new),
            4 => (vec![Rename(old.clone(), new)], old),
            _ => (vec![Unlink(old.clone())], old),
        };
        Section([calls, vec![Token(name)]].concat())
    }

    pub fn script(&self, random: &mut Rng, is_first: bool) -> Vec<Call> {
        let mut calls =
            Vec::from_iter((is_first || random.u8(..4) == 0).then(|| Mkdir(self.directory.into())));
        for task in 0..random.usize(4..16) {
            calls.push(if random.u8(..4) == 0 {
                self.claim(task)
            } else {
                self.count()
            });
        }
        calls
    }
}

/// Returns whether `call` claims a task by removing a file with data, which does not exclude a job that holds the directory.
pub fn is_unmarked_claim(call: &Call) -> bool {
    matches!(call, Section(calls) if matches!(&calls[..], [Unlink(path), Token(_)] if path != "d/c"))
}

/// Returns the token for reading `value` from the counter.
pub fn counted(value: u32) -> String {
    format!("the counter's value {value}")
}

/// Describes a lost update or a task that is done twice, if `tokens` show one.
pub fn check(mut tokens: Vec<String>) -> Result<(), String> {
    tokens.sort_unstable();
    match tokens.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(format!(
            "two processes have taken {}, and neither has failed",
            pair[0]
        )),
        None => Ok(()),
    }
}
