//! Saves the history of each program's file requests to disk. Prefetching can then use the history after the
//! agent restarts.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::traces::{Program, TraceEntry, Traces};
use crate::files::cache_file;

/// Format version of the file that stores programs' recorded file requests. A file with another version is
/// ignored.
const VERSION: u32 = 1;

/// Maximum size of the file that stores programs' recorded file requests. A larger file is not loaded.
const BYTES_MAX: u64 = 32 << 20;

/// On-disk form of the file requests recorded for each program.
#[derive(Debug, Serialize, Deserialize)]
struct TraceFile {
    version: u32,
    /// Each program's path and recorded file requests, least recently executed program first.
    programs: Vec<(Box<[u8]>, Vec<TraceEntry>)>,
}

/// Loads from `path` the file requests that programs made in earlier runs. They serve only as hints for
/// prefetching.
///
/// # Errors
///
/// Fails if the file is unreadable or malformed.
pub fn read(path: &Path) -> io::Result<Traces> {
    let mut traces = Traces::default();
    let Some(bytes) = cache_file::read(path, BYTES_MAX)? else {
        return Ok(traces);
    };

    let kept: TraceFile = postcard::from_bytes(&bytes).map_err(io::Error::other)?;
    if kept.version != VERSION {
        return Ok(traces);
    }

    for (program, asks) in kept.programs {
        let program = Program::from(program);
        for ask in asks {
            traces.add(&program, ask);
        }
        traces.of(&program);
    }
    Ok(traces)
}

/// Saves programs' recorded file requests to `path`, replacing the file atomically.
///
/// # Errors
///
/// Fails if the file cannot be written.
pub fn write(path: &Path, traces: &Traces) -> io::Result<()> {
    let programs = traces.all();
    let kept = TraceFile {
        version: VERSION,
        programs,
    };
    let bytes = postcard::to_vec(&kept).map_err(io::Error::other)?;
    cache_file::write(path, &bytes)
}

#[cfg(test)]
mod tests {
    use super::super::traces::TracedOperation;
    use super::*;

    #[test]
    fn written_data_reads_back() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().join("asked");
        let path = directory.join("in/asked");
        assert!(read(&path).unwrap().all().is_empty());
        let mut traces = Traces::default();
        let program: Program = (*b"/bin/p").into();
        let ask = TraceEntry {
            path: (*b"/etc/hosts").into(),
            operation: TracedOperation::Pieces(0, 3),
        };
        traces.add(&program, ask.clone());
        write(&path, &traces).unwrap();
        let mut again = read(&path).unwrap();
        assert_eq!(*again.of(&program)[0], ask);
        let good = std::fs::read(&path).unwrap();
        for length in 0..good.len() {
            std::fs::write(&path, &good[..length]).unwrap();
            assert!(read(&path).is_err());
        }
    }
}
