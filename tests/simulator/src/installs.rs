//! Runs in which the first node's job is an installer.
//!
//! Either it links the files of the store `d` into its own tree `n`, while all other processes replace, remove and change them.
//! They stay out of `n`, so the job must not fail. Or it owns everything and removes the older directories, with the other node as a rival.

use fastrand::Rng;
use libc::{O_CREAT, O_RDONLY, O_RDWR, O_TRUNC, O_WRONLY};

use crate::script::Call::{self, *};

/// The tree that a linking job owns.
pub const TREE: &str = "n";

const STORE: [&str; 5] = ["d/a", "d/b", "d/c", "d/e/a", "a"];
const INSTALLED: [&str; 6] = ["n/a", "n/b", "n/c", "n/n/a", "n/n/b", "n/n/c"];

fn pick(random: &mut Rng, paths: &[&str]) -> String {
    paths[random.usize(..paths.len())].to_owned()
}

pub fn link(random: &mut Rng) -> Vec<Call> {
    let mut calls = vec![Mkdir(TREE.into()), Mkdir("n/n".into())];
    for _ in 0..random.usize(8..24) {
        let (source, path) = (pick(random, &STORE), pick(random, &INSTALLED));
        calls.extend([Unlink(path.clone()), Link(source.clone(), path.clone())]);
        calls.extend(match random.u8(..16) {
            0 => vec![Stat(path), Stat(source)],
            1 => vec![Open(path, O_RDONLY), Read(0, 2), Close],
            2 => vec![Open(path, O_RDWR), Write(0, 1, random.u32(100..)), Read(0, 1)],
            3 => vec![Chmod(Some(path.clone()), 0o600 | random.u32(..0o100)), Stat(path)],
            4 => vec![Rename(path, pick(random, &INSTALLED))],
            5 => vec![Close, Message, Mkdir(TREE.into())],
            _ => Vec::new(),
        });
    }
    calls
}

pub fn change_store(random: &mut Rng) -> Vec<Call> {
    let episode = |_| {
        let (path, write) = (pick(random, &STORE), Write(0, 1, random.u32(100..)));
        match random.u8(..8) {
            0 => vec![Open(path, O_RDWR), write, Close],
            1 => vec![Chmod(Some(path), 0o600 | random.u32(..0o100))],
            2 => vec![Unlink("d/e/c".into()), Link(path, "d/e/c".into())],
            3 => vec![Rename(path, pick(random, &STORE))],
            _ => vec![
                Open("c".into(), O_WRONLY | O_CREAT | O_TRUNC),
                write,
                Close,
                Rename("c".into(), path),
            ],
        }
    };
    (0..16).flat_map(episode).collect()
}

/// Replaces a file of the store, for a process that does so while a link is on its way.
pub fn intrusion(random: &mut Rng) -> Call {
    let create = Open("c".into(), O_WRONLY | O_CREAT | O_TRUNC);
    Section(vec![create, Close, Rename("c".into(), pick(random, &STORE))])
}

/// Removes `d` as `rm -r` and Node.js do, and makes it again. A rival leaves out most of that.
pub fn replace(random: &mut Rng, is_rival: bool) -> Vec<Call> {
    let mut calls = vec![Stat("d/e".into()), Rmdir("d".into())];
    for directory in ["d/e", "d"] {
        calls.extend([Rmdir(directory.into()), List(directory.into())]);
        for name in ["a", "b", "c"] {
            let path = format!("{directory}/{name}");
            calls.extend([Stat(path.clone()), Unlink(path.clone())]);
            if random.u8(..if is_rival { 2 } else { 12 }) == 0 {
                calls.push(Link("a".into(), path));
            }
        }
        calls.push(Rmdir(directory.into()));
    }
    calls.extend([Mkdir("d".into()), Mkdir("d/e".into()), List("d".into())]);
    calls.retain(|_| random.u8(..8) < if is_rival { 3 } else { 7 });
    calls
}
