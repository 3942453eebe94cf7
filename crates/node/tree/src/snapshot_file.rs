//! The unnamed file that holds the [page snapshots](afield_file_client::page_snapshots) which do not fit in memory.
//!
//! It is in `TMPDIR`, or else in `/var/tmp`, because `/tmp` is often memory. It takes at most half of the free space, and
//! no more than the node's memory, beyond which the kernel cannot be caching all those pages.
//!
//! When it is full, the node fetches pages again.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use afield_file_client::page_snapshots::{Disk, Page};
use afield_linux::Limit;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use tracing::{debug, warn};

const BYTES_MAX: Limit = Limit::new(1 << 40, 8 << 20);

/// The free space is checked each time that the file has grown by this much.
const GROWTH_BYTES: u64 = 4 << 20;

#[derive(Debug, Default)]
pub(crate) struct SnapshotFile {
    /// With its maximum size.
    file: Option<(File, u64)>,
    /// The size for which there has been room.
    allowed_bytes: u64,
}

fn create() -> io::Result<(File, u64)> {
    let directory = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
    let file = unnamed_file(&directory).or_else(|_| unnamed_file("/tmp".as_ref()))?;

    let (memory_bytes, _) = afield_linux::machine::memory();
    let bytes_max = getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX);
    Ok((file, bytes_max.min(memory_bytes).min(BYTES_MAX.get() as u64)))
}

impl SnapshotFile {
    fn write_at(&mut self, page: &Page, offset: u64) -> io::Result<()> {
        let (file, bytes_max) = match &mut self.file {
            Some(file) => file,
            none => none.insert(create()?),
        };

        if offset >= self.allowed_bytes {
            let (space, wanted) = (rustix::fs::fstatvfs(&*file)?, offset + GROWTH_BYTES);
            if wanted > space.f_bavail.saturating_mul(space.f_frsize).min(*bytes_max) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.allowed_bytes = wanted;
        }
        file.write_all_at(page, offset)
    }
}

impl Disk for SnapshotFile {
    fn write(&mut self, slot: u32, page: &Page) -> bool {
        self.write_at(page, u64::from(slot) * size_of::<Page>() as u64)
            .inspect_err(|error| debug!("the snapshot of a mapped page stays in memory: {error}"))
            .is_ok()
    }

    fn read(&self, slot: u32, page: &mut Page) -> io::Result<()> {
        let (file, _) = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
        file.read_exact_at(page, u64::from(slot) * size_of::<Page>() as u64)
            .inspect_err(|error| warn!("cannot read the snapshot of a mapped page: {error}"))
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

/// Creates a file without a name in one of the node's directories.
pub fn unnamed_file(directory: &std::path::Path) -> io::Result<File> {
    let mode = Mode::RUSR | Mode::WUSR;
    let flags = OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC;
    match rustix::fs::open(directory, flags | OFlags::TMPFILE, mode) {
        // NFS lacks `O_TMPFILE`, and so does a container's overlayfs on older kernels.
        Err(Errno::OPNOTSUPP) => {
            let path = directory.join(format!(".afield-{}", std::process::id()));
            let file = rustix::fs::open(&path, flags | OFlags::CREATE, mode)?;
            std::fs::remove_file(path).map(|()| file.into())
        }
        file => Ok(file?.into()),
    }
}
