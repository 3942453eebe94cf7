//! Runs in which the first node's job holds the whole tree, and a process at home works beside it.
//!
//! That process changes other names in the same directories, as an editor does. It also makes the job's changes to the same names, as a
//! second run does, as far as those claim nothing. So the job must not fail, unless a change of it is late.
//!
//! The job also looks at what it has just changed, so its node dates the changes and lists the directories.

use fastrand::Rng;
use libc::{O_APPEND, O_CREAT, O_EXCL, O_RDONLY, O_TRUNC, O_WRONLY};

use crate::script::Call::{self, *};

/// Returns one step of a side that alone uses the name `own`.
fn episode(random: &mut Rng, own: &str) -> Vec<Call> {
    let directory = ["", "d/e/"][random.usize(..2)];
    let [own, replaced, output, log] = [own, "b", "output", "log"].map(|name| format!("{directory}{name}"));
    let write = Write(0, 1, random.u32(100..));
    let create = |path: &String, flags| Open(path.clone(), O_WRONLY | O_CREAT | flags);
    match random.u8(..8) {
        0 | 1 => vec![create(&own, O_EXCL), write, Close, Rename(own, replaced)],
        2 => vec![create(&output, O_TRUNC), write, Close],
        3 => vec![create(&log, O_APPEND), write, Close],
        4 => vec![Unlink(replaced)],
        5 => vec![
            Mkdir(own.clone()),
            Rmdir(own.clone()),
            Symlink(own.clone(), 1),
            Unlink(own),
        ],
        6 => vec![
            Stat(replaced.clone()),
            Open(replaced, O_RDONLY),
            Read(0, 1),
            Close,
        ],
        _ => vec![
            create(&output, O_TRUNC),
            Close,
            create(&output, O_APPEND),
            write,
            Close,
            Open(output, O_RDONLY),
            Read(0, 4),
            Open(log, O_RDONLY),
            Read(0, 4),
            Fstat,
            Close,
        ],
    }
}

pub fn job(random: &mut Rng) -> Vec<Call> {
    (0..random.usize(8..32))
        .flat_map(|_| [episode(random, "c"), inspection(random)].concat())
        .collect()
}

/// Returns the calls of a job that removes its results later, perhaps after a night, and those of a process that does so at the same time.
pub fn cleaners(random: &mut Rng) -> (Vec<Call>, Call) {
    let mut make = |name: &str| {
        let create = Open(name.into(), O_WRONLY | O_CREAT | O_TRUNC);
        [create, Write(0, 1, random.u32(100..)), Close, Message]
    };
    // After a night, the second file renews the lease, without which the removal would wait.
    let round = |_| {
        [
            &make("b")[..],
            &make("c"),
            &["b", "c"].map(|name| Unlink(name.into())),
        ]
        .concat()
    };
    ((0..12).flat_map(round).collect(), Unlink("b".into()))
}

fn inspection(random: &mut Rng) -> Vec<Call> {
    let directory = ["", "d/e"][random.usize(..2)];
    let file = |name: &str| format!("{directory}/{name}").trim_start_matches('/').to_owned();
    match random.u8(..4) {
        0 => Vec::new(),
        1 => vec![Stat(directory.into()), List(directory.into())],
        _ => vec![Stat(file("output")), Stat(file("log")), Stat(file("b"))],
    }
}

/// Returns the calls that the process at home makes while a change of the job is on its way.
pub fn intrusion(random: &mut Rng) -> Call {
    // That process makes only changes, and a call that it skips would end the section.
    let is_change = |call: &Call| !matches!(call, Stat(_) | Read(..) | Fstat);
    Section(
        (0..random.usize(1..4))
            .flat_map(|_| episode(random, "saved"))
            .filter(is_change)
            .collect(),
    )
}
