//! File benchmarks, run natively and on a node that may be behind a simulated long link.
//!
//! A warm benchmark has two warm-up runs, because the kernel refetches access times after the first run's
//! reads. A cold benchmark starts with empty caches on the node. Sequential reads and writes are also
//! compared with a plain copy over a link with the same delay, which is the best achievable. If sshfs is
//! usable, each workload also runs natively on an sshfs mount ([`sshfs`]).

mod layers;
pub mod sshfs;
mod tree;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use afield_proto::print_notice;

use crate::cluster::{self, Cluster};
use crate::delay::LinkProfile;
use crate::{Failure, Name, own_program, workload_command};
use sshfs::{Mount, Sshfs};
use tree::Tree;

/// Number of warm-up runs before a warm measurement.
const WARM_UP_RUNS: usize = 2;
/// Size of the file that is read or written sequentially.
const STREAM_BYTES: u64 = 1 << 30;
/// Number of 4 KiB reads in the random-read benchmark.
const READS: u64 = 2000;
/// Number of bytes that the `input` benchmark reads from a pipe.
const INPUT_BYTES: usize = 10_000_000;
/// Number of files that the `storm` benchmark creates, renames and removes.
const STORM_FILES: u64 = 500;

/// The environment in which a workload runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Native,
    Sshfs,
    Afield,
}

/// The fixture for file benchmarks, cleaned up on drop.
pub struct FileFixture<'a> {
    /// The sshfs baseline. Declared before `tree` so that it is dropped before the directory it exports.
    sshfs: Option<Sshfs>,
    tree: Tree,
    far: Option<&'a Cluster>,
    on: &'a str,
}

impl<'a> FileFixture<'a> {
    /// Creates the input files for benchmarks on the node `on`. `far` is the temporary cluster that the node
    /// belongs to, if any.
    pub fn new(on: &'a str, far: Option<&'a Cluster>) -> Result<Self, Failure> {
        let tree = Tree::new().map_err(Failure::workload_command)?;
        // A local sshfs mount is no valid baseline for a node on another machine.
        let sshfs = match on == "embedded" || far.is_some() {
            true => Sshfs::new(tree.place(), far.map(|far| far.line))
                .inspect_err(|error| print_notice(format!("sshfs is left out: {error}")))
                .ok(),
            false => None,
        };
        Ok(Self { sshfs, tree, far, on })
    }

    /// Returns the names of the baselines, such as sshfs, that benchmark `name` compares afield with. They
    /// are listed in measurement order.
    pub fn floors(&self, name: Name) -> Vec<&'static str> {
        let sshfs = self.sshfs.as_ref().map(|_| "sshfs");
        name.baselines().iter().copied().chain(sshfs).collect()
    }

    /// Runs benchmark `name` and returns the times in nanoseconds. Their order is: plain TCP copy (streaming
    /// benchmarks only), native, sshfs (if set up), afield.
    pub fn measure(&self, name: Name) -> Result<Vec<f64>, Failure> {
        let mut values = Vec::new();
        if name.is_stream() {
            let line = self.far.map_or_else(LinkProfile::default, |far| far.line);
            let into = match name {
                Name::Fill => Some(self.tree.create("copy").map_err(Failure::workload_command)?),
                _ => None,
            };
            values.push(cluster::copy(STREAM_BYTES, line, into).map_err(Failure::workload_command)?);
        }
        values.push(self.measure_on(name, Side::Native)?);
        if self.sshfs.is_some() {
            values.push(self.measure_on(name, Side::Sshfs)?);
        }
        values.push(self.measure_on(name, Side::Afield)?);
        Ok(values)
    }

    fn measure_on(&self, name: Name, side: Side) -> Result<f64, Failure> {
        let words = self.command_line(name)?;
        let is_warm = match name {
            _ if is_cold(name) => false,
            Name::Read | Name::Fill | Name::Random => false,
            // These start from a directory recreated at home, which sshfs would see late if it had the old
            // one cached.
            Name::Untar | Name::Storm => side != Side::Sshfs,
            _ => true,
        };
        self.prepare(name)?;
        let input = match name {
            Name::Input => INPUT_BYTES,
            _ => 0,
        };
        // A fresh mount has empty caches.
        let mount = match &self.sshfs {
            Some(sshfs) if side == Side::Sshfs => Some(sshfs.mount().map_err(Failure::workload_command)?),
            _ => None,
        };
        let place = mount.as_ref().map_or(self.tree.place(), Mount::point);
        for _ in 0..if is_warm { WARM_UP_RUNS } else { 0 } {
            self.run(&words, side, place, input)?;
            self.prepare(name)?;
        }
        if side == Side::Afield && is_cold(name) {
            self.clear_caches(name)?;
            if name != Name::Session {
                self.run(&["true".into()], side, place, 0)?;
            }
        }
        let start = Instant::now();
        self.run(&words, side, place, input)?;
        Ok(start.elapsed().as_nanos() as f64)
    }

    fn command_line(&self, name: Name) -> Result<Vec<OsString>, Failure> {
        let fixed: &[&str] = match name {
            Name::Session => &["true"],
            Name::Python | Name::ColdPython => &["python3", "-c", "pass"],
            Name::Script => &["bash", "script.sh"],
            Name::Compile | Name::ColdCompile => &["cc", "-O2", "-c", "source.c"],
            Name::LongCompile => &["cc", "-O2", "-c", "long.c"],
            Name::Untar => &["tar", "-xf", "tree.tar", "-C", "unpacked"],
            Name::Status => &["git", "-C", "tree", "status", "--short"],
            Name::Grep | Name::ColdTree => &["grep", "-rq", "nosuch", "tree"],
            Name::ColdWalk => &["find", "walk", "-name", "nosuch"],
            Name::Print => &["seq", "1000000"],
            Name::Input => &["cksum"],
            Name::Read => &["dd", "if=data", "of=/dev/null", "bs=1M", "status=none"],
            _ => return workload_command(name),
        };
        Ok(fixed.iter().map(OsString::from).collect())
    }

    /// Prepares the files and directories that the benchmark workload `name` needs before it runs.
    fn prepare(&self, name: Name) -> Result<(), Failure> {
        let prepared = match name {
            Name::Untar => self.tree.empty("unpacked"),
            Name::Storm => self.tree.empty("storm"),
            // Fresh data cannot be in the node's cache.
            Name::Read | Name::Random => self.tree.new_data(STREAM_BYTES),
            Name::Fill => self.tree.remove("copy"),
            _ => Ok(()),
        };
        prepared.map_err(Failure::workload_command)
    }

    /// Stops the agent, so that the next run starts with cold caches. If the benchmark started the node, also
    /// clears the node's on-disk file cache.
    fn clear_caches(&self, name: Name) -> Result<(), Failure> {
        run(self.command(&["agent", "stop"])?)?;
        if let Some(far) = self.far {
            // Home has no access history for a tree that has never been read.
            far.clear_caches(matches!(name, Name::ColdTree | Name::ColdWalk))
                .map_err(Failure::workload_command)?;
        }
        Ok(())
    }

    fn command(&self, words: &[&str]) -> Result<Command, Failure> {
        let mut command = Command::new(own_program()?);
        command.args(words);
        if let Some(far) = self.far {
            far.enter(&mut command);
        }
        Ok(command)
    }

    fn run(&self, words: &[OsString], side: Side, place: &Path, input: usize) -> Result<(), Failure> {
        let mut command = if side == Side::Afield {
            let mut command = self.command(&["run", "--stay", "--on", self.on, "--"])?;
            command.args(words);
            command
        } else {
            let mut command = Command::new(&words[0]);
            command.args(&words[1..]);
            command
        };
        command.current_dir(place);
        run_with(command, input)
    }
}

impl Drop for FileFixture<'_> {
    fn drop(&mut self) {
        // This agent is private to the benchmark. Stop it instead of waiting for its idle timeout.
        if self.far.is_some()
            && let Ok(command) = self.command(&["agent", "stop", "--force"])
        {
            let _ = run(command);
        }
    }
}

/// Returns whether the benchmark starts with empty caches on the node.
fn is_cold(name: Name) -> bool {
    matches!(
        name,
        Name::Session | Name::ColdPython | Name::ColdCompile | Name::ColdTree | Name::ColdWalk
    )
}

fn run(command: Command) -> Result<(), Failure> {
    run_with(command, 0)
}

/// Runs `command`, piping `input` bytes to its standard input and draining its standard output.
fn run_with(mut command: Command, input: usize) -> Result<(), Failure> {
    let failed = |command: &Command, error: io::Error| {
        Failure::workload_command(format!("{}: {error}", command.get_program().display()))
    };
    let stdin = if input > 0 { Stdio::piped() } else { Stdio::null() };
    let mut child = command
        .stdin(stdin)
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| failed(&command, error))?;
    let writer = child.stdin.take().map(|mut pipe| {
        std::thread::spawn(move || {
            // A child that stops reading early reports its own error.
            let _ = pipe.write_all(&vec![b'x'; input]);
        })
    });
    let output = child
        .wait_with_output()
        .map_err(|error| failed(&command, error))?;
    if let Some(writer) = writer {
        let _ = writer.join();
    }
    let status = output.status;
    // `grep` exits with 1 because nothing matches.
    match status.code() {
        Some(0) => Ok(()),
        Some(1)
            if command
                .get_args()
                .chain([command.get_program()])
                .any(|word| word == "grep") =>
        {
            Ok(())
        }
        _ => Err(Failure::workload_command(format!(
            "{command:?} ended with {status}"
        ))),
    }
}

/// Reads 4 KiB blocks at pseudo-random offsets of the file `data`.
pub fn read_at_random() -> io::Result<()> {
    let file = File::open("data")?;
    let pages = file.metadata()?.len() / 4096;
    let mut buffer = [0; 4096];
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..READS {
        file.read_exact_at(&mut buffer, random.u64(..pages.max(1)) * 4096)?;
    }
    Ok(())
}

/// Writes and syncs the file `copy`. Its data neither compresses nor repeats, so all of it crosses the link.
pub fn fill() -> io::Result<()> {
    let (mut file, mut block) = (File::create("copy")?, vec![0; 1 << 20]);
    io::Read::read_exact(&mut File::open("/dev/urandom")?, &mut block)?;
    for number in 0..STREAM_BYTES >> 20 {
        for page in block.chunks_mut(4096) {
            page[..8].copy_from_slice(&number.to_le_bytes());
        }
        file.write_all(&block)?;
    }
    file.sync_all()
}

/// Creates, stats, renames and removes many small files.
pub fn storm() -> io::Result<()> {
    let directory = Path::new("storm");
    for number in 0..STORM_FILES {
        let (before, after) = (
            directory.join(format!("a{number}")),
            directory.join(format!("b{number}")),
        );
        File::create(&before)?.write_all(b"text")?;
        fs::metadata(&before)?;
        fs::rename(&before, &after)?;
        fs::metadata(&after)?;
    }
    for number in 0..STORM_FILES {
        fs::remove_file(directory.join(format!("b{number}")))?;
    }
    Ok(())
}
