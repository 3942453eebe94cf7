//! Remembers which nodes have read or written a file, so that programs can run where their inputs are cached.
//!
//! This information is only a hint. File accesses are guessed from command-line arguments, and a node may
//! since have evicted a file from its cache.

use std::collections::HashMap;

use crate::FormatError;
use crate::program::Key;

/// Magic prefix of the file that records which nodes cache which input files.
const FORMAT: &[u8] = b"afield inputs 1\n";

/// Maximum number of files in each of the two maps in `FileHolders`. The maps record which nodes cache each
/// file. When `recent` is full, it replaces `older`.
const GENERATION_FILES: usize = 8192;

/// Maximum number of nodes that are recorded as caching any one file.
const HOLDERS_MAX: usize = 8;

/// The files that a program is expected to read and write, identified by hashes of their absolute paths.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileUse {
    /// The path hash and size in bytes of each file that the program is expected to read.
    inputs: Vec<(u64, u64)>,
    outputs: Vec<u64>,
}

impl FileUse {
    pub fn add_input(&mut self, path: &[u8], bytes: u64) {
        self.inputs.push((hash(path), bytes));
    }

    pub fn add_output(&mut self, path: &[u8]) {
        self.outputs.push(hash(path));
    }

    pub(crate) fn input_bytes(&self) -> f64 {
        self.inputs.iter().map(|&(_, bytes)| bytes as f64).sum()
    }
}

/// Returns a hash of a path or a node's name that is stable across releases.
pub(crate) fn hash(name: &[u8]) -> u64 {
    Key::new().word(name).0
}

/// A bounded table of the nodes that probably cache each file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileHolders {
    /// The nodes that have used each file, most recent last. Files are identified by a hash of the path, and
    /// nodes by a hash of the name. When this map is full, it replaces `older` and starts empty again.
    recent: HashMap<u64, Vec<u64>>,
    older: HashMap<u64, Vec<u64>>,
}

impl FileHolders {
    /// Deserializes the result of [`encode`](Self::encode).
    ///
    /// # Errors
    /// Fails if the data has another version or is corrupt.
    pub fn decode(stored: &[u8]) -> Result<Self, FormatError> {
        let body = stored.strip_prefix(FORMAT).ok_or(FormatError::Version)?;
        let (recent, older) = postcard::from_bytes(body).map_err(|_| FormatError::Damaged)?;
        Ok(Self { recent, older })
    }

    /// Serializes the table of which nodes cache which files, so that later jobs can load it.
    pub fn encode(&self) -> Vec<u8> {
        // Serializing numbers to memory cannot fail.
        let body = postcard::to_vec(&(&self.recent, &self.older));
        body.map(|body| [FORMAT, &body].concat()).unwrap_or_default()
    }

    /// Returns how many bytes of a program's input files each node probably caches. The map's keys are hashes
    /// of node names.
    pub(crate) fn held_bytes(&self, files: &FileUse) -> HashMap<u64, f64> {
        let mut held = HashMap::new();
        for (file, bytes) in &files.inputs {
            for &node in self
                .recent
                .get(file)
                .or(self.older.get(file))
                .into_iter()
                .flatten()
            {
                *held.entry(node).or_default() += *bytes as f64;
            }
        }
        held
    }

    /// Records that a node now caches a program's input and output files.
    ///
    /// Other nodes' copies of the output files become stale, so they are forgotten. `node` is the hash of the
    /// node's name, or `None` if the program runs at home.
    pub(crate) fn record(&mut self, files: &FileUse, node: Option<u64>) {
        for file in &files.outputs {
            self.take(*file);
        }
        let Some(node) = node else { return };
        for &file in files.inputs.iter().map(|(file, _)| file).chain(&files.outputs) {
            let mut holders = self.take(file);
            holders.retain(|&holder| holder != node);
            holders.push(node);
            holders.drain(..holders.len().saturating_sub(HOLDERS_MAX));
            if self.recent.len() >= GENERATION_FILES {
                self.older = std::mem::take(&mut self.recent);
            }
            self.recent.insert(file, holders);
        }
    }

    fn take(&mut self, file: u64) -> Vec<u64> {
        self.recent
            .remove(&file)
            .or_else(|| self.older.remove(&file))
            .unwrap_or_default()
    }
}
