//! Determines each mount's atime policy, and whether the mount is likely to stay mounted. An open file
//! prevents unmounting, so unused files may stay open only on permanent mounts.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use afield_linux::proc::mountinfo::{self, Mount};
use afield_sync::RwLock;
use rustix::fs::Statx;

use crate::chain::{SEPARATE_MOUNT, TRANSLATED_MOUNT};

/// Mount points assumed to stay mounted while the system runs.
const PERMANENT_MOUNTS: [&str; 9] = [
    "/", "/home", "/opt", "/proc", "/srv", "/sys", "/tmp", "/usr", "/var",
];

/// The age from which the kernel updates an atime under `relatime`. A safety margin would disable caching and
/// prefetching for that long every day, because reads within the margin do not renew the atime.
const RELATIME_AGE_SECONDS: i64 = 24 * 3600;

/// A mount's atime policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AtimePolicy {
    /// Every read is assumed to update the atime.
    Strict,
    /// `relatime`: a read updates the atime if it is old or not later than the mtime or ctime.
    Relative,
    /// Reads never update the atime.
    Never,
}

/// The properties of a mount that matter when reading its files, such as the atime policy.
#[derive(Debug, Clone, Copy)]
struct Options {
    files: AtimePolicy,
    directories: AtimePolicy,
    /// Whether the mount is assumed never to be unmounted while the system runs.
    permanent: bool,
}

/// Cached mount options by mount ID, with the generation of the mount table from which they were read.
type Table = (Option<u64>, Arc<HashMap<u64, Options>>);

/// A cache of the mount options relevant to reading files.
#[derive(Debug, Default)]
pub struct Mounts(RwLock<Table>);

impl Mounts {
    /// Returns true if reading the file now would not update its atime, given its mount options.
    /// `state` is the mount table's generation number; the options are reread when it changes.
    pub fn is_atime_stable(&self, stat: &Statx, state: u64) -> bool {
        let Some(options) = self
            .table(state)
            .get(&(stat.stx_mnt_id & !(SEPARATE_MOUNT | TRANSLATED_MOUNT)))
            .copied()
        else {
            return false;
        };

        let reading = match u32::from(stat.stx_mode) & libc::S_IFMT {
            libc::S_IFDIR => options.directories,
            libc::S_IFREG | libc::S_IFLNK => options.files,
            _ => return false,
        };
        match reading {
            AtimePolicy::Never => true,
            AtimePolicy::Strict => false,
            AtimePolicy::Relative => {
                let time = |time: &rustix::fs::StatxTimestamp| (time.tv_sec, time.tv_nsec);
                let access = time(&stat.stx_atime);
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                let age = i64::try_from(now.as_secs())
                    .unwrap_or(i64::MAX)
                    .saturating_sub(access.0);
                access > time(&stat.stx_mtime) && access > time(&stat.stx_ctime) && age < RELATIME_AGE_SECONDS
            }
        }
    }

    /// Returns true if a mount is assumed never to be unmounted, such as `/` or `/home`. Unused files may
    /// stay open only on such mounts, since an open file prevents unmounting.
    pub fn is_permanent(&self, mount: u64, state: u64) -> bool {
        self.table(state)
            .get(&(mount & !(SEPARATE_MOUNT | TRANSLATED_MOUNT)))
            .is_some_and(|options| options.permanent)
    }

    fn table(&self, state: u64) -> Arc<HashMap<u64, Options>> {
        let known = self.0.read();
        if known.0 == Some(state) {
            return Arc::clone(&known.1);
        }
        drop(known);
        self.store(state, std::fs::read(mountinfo::MOUNTS))
    }

    /// Caches the mount table `list`. A failed read is not cached, or no atime would count as stable until the
    /// next mount.
    fn store(&self, state: u64, list: std::io::Result<Vec<u8>>) -> Arc<HashMap<u64, Options>> {
        let table = match list {
            Ok(list) => Arc::new(parse(&list)),
            Err(error) => {
                tracing::debug!("cannot read the mount options: {error}");
                return Arc::default();
            }
        };
        *self.0.write() = (Some(state), Arc::clone(&table));
        table
    }
}

fn parse(list: &[u8]) -> HashMap<u64, Options> {
    let options = |mount: Mount<'_>| {
        let [own, all] = mount
            .options
            .map(|options| options.split(',').collect::<Vec<_>>());
        let has = |option| own.contains(&option) || all.contains(&option);
        let files = match () {
            () if has("noatime") => AtimePolicy::Never,
            () if own.contains(&"relatime") => AtimePolicy::Relative,
            () => AtimePolicy::Strict,
        };
        let directories = match has("nodiratime") {
            true => AtimePolicy::Never,
            false => files,
        };
        let stays = PERMANENT_MOUNTS
            .iter()
            .any(|point| point.as_bytes() == mount.point);
        let options = Options {
            files,
            directories,
            permanent: stays,
        };
        (u64::from(mount.id), options)
    };
    mountinfo::parse(list).map(options).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_options_determine_atime_policy() {
        let table = parse(
            b"21 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
             22 21 0:5 / /a rw,noatime - tmpfs none rw\n\
             23 21 0:6 / /b rw,nodiratime,relatime - tmpfs none rw\n\
             24 21 0:7 / /c rw - ext4 /dev/sdb rw\n",
        );
        let of = |mount| {
            table
                .get(&mount)
                .map(|options| (options.files, options.directories))
        };
        assert_eq!(of(21), Some((AtimePolicy::Relative, AtimePolicy::Relative)));
        assert_eq!(of(22), Some((AtimePolicy::Never, AtimePolicy::Never)));
        assert_eq!(of(23), Some((AtimePolicy::Relative, AtimePolicy::Never)));
        assert_eq!(of(24), Some((AtimePolicy::Strict, AtimePolicy::Strict)));
        assert_eq!(of(25), None);
        assert!(table[&21].permanent && !table[&22].permanent);
        assert!(parse(b"\n x y\n1 2\n").is_empty());
    }

    #[test]
    fn a_failed_read_of_the_mount_table_is_repeated() {
        let mounts = Mounts::default();
        assert!(mounts.store(1, Err(rustix::io::Errno::MFILE.into())).is_empty());
        assert!(!mounts.table(1).is_empty());
    }

    #[test]
    fn recent_atime_is_stable() {
        let file = std::fs::File::open(std::env::current_exe().unwrap()).unwrap();
        let mut stat = crate::files::inodes::stat_descriptor(&file).unwrap();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64;
        (stat.stx_mtime.tv_sec, stat.stx_ctime.tv_sec) = (now - 10, now - 10);
        let relative = Options {
            files: AtimePolicy::Relative,
            directories: AtimePolicy::Relative,
            permanent: true,
        };
        let table = HashMap::from([(stat.stx_mnt_id, relative)]);
        let mounts = Mounts(RwLock::new((Some(1), Arc::new(table))));
        stat.stx_atime.tv_sec = stat.stx_mtime.tv_sec + 1;
        assert!(mounts.is_atime_stable(&stat, 1));
        stat.stx_atime = stat.stx_ctime;
        assert!(!mounts.is_atime_stable(&stat, 1));
        stat.stx_atime.tv_sec -= RELATIME_AGE_SECONDS;
        (stat.stx_mtime.tv_sec, stat.stx_ctime.tv_sec) = (0, 0);
        assert!(!mounts.is_atime_stable(&stat, 1));
        stat.stx_atime.tv_sec = now - (23 * 60 + 50) * 60;
        assert!(mounts.is_atime_stable(&stat, 1));
    }
}
