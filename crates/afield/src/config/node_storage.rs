//! Chooses where a node keeps its state and its content cache.
//!
//! Both belong in the account's cache directory, unless that is on a shared file system. There they would count
//! against a quota on files, load the metadata server, and need `flock`, which Lustre may lack.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use afield_content_cache::Policy;
use afield_daemon::admission::Limits;
use afield_daemon::bridge::{self, BridgeError};
use afield_file_service::coherence::FileSystem;
use afield_proto::batch::BatchJob;
use rustix::fs::{Mode, OFlags};
use tracing::{debug, warn};

use super::{Settings, Source};

/// Default size limit of a content cache on tmpfs, where it counts as the allocation's memory.
const MEMORY_BYTES_MAX: u64 = 256 << 20;

/// Returns the policy for the node's on-disk cache of homes' files.
pub fn cache_policy(settings: &Settings) -> Policy {
    let (directory, limit) = (&settings.contents_directory, &settings.contents_bytes_max);
    let mut policy = Policy {
        directory: directory.value.clone(),
        most_bytes: limit.value,
        may_grow: false,
    };

    if directory.source == Source::Default
        && let Some(local) = substitute_for(&directory.value)
    {
        if limit.source == Source::Default && is_in_memory(&local) {
            policy.most_bytes = MEMORY_BYTES_MAX;
        }
        policy.directory = local.join("contents");
    }
    // A file server's free space says nothing about the user's quota there.
    policy.may_grow =
        limit.source == Source::Default && is_local(&policy.directory) && !is_in_memory(&policy.directory);
    policy
}

/// Returns the policy of a daemon that a login with these `limits` starts. The account is the user's own, so `cache=`
/// also raises the default size of the whole cache.
pub fn login_cache_policy(settings: &Settings, limits: &Limits) -> Policy {
    let mut policy = cache_policy(settings);
    if settings.contents_bytes_max.source == Source::Default {
        policy.most_bytes = policy.most_bytes.max(limits.cache_bytes.unwrap_or(0));
    }
    policy
}

/// Returns the state directory of the daemon that a login starts from `program`, and removes those that earlier
/// batch jobs have left.
pub fn state_directory(program: &Path, machine: &str) -> Result<PathBuf, BridgeError> {
    let mut directory = bridge::directory_of(program, machine);
    if let Some(local) = substitute_for(program) {
        // A mark for each machine of a cluster would count against the quota.
        bridge::mark_shared(program, BatchJob::current().is_none().then(host_name).as_deref())?;
        directory = local.join(directory.file_name().unwrap_or_default());
    }
    let Some(job) = BatchJob::current() else {
        return Ok(directory);
    };

    directory.as_mut_os_string().push(format!("-{job}"));
    let siblings = directory.parent().map(fs::read_dir).into_iter().flatten();
    for sibling in siblings.flatten().flatten() {
        if BatchJob::is_named_by(&sibling.file_name()) && sibling.path() != directory {
            bridge::remove_unused(&sibling.path());
        }
    }
    Ok(directory)
}

pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns a private directory on this machine if `path` is on a shared file system. A disk is preferred to memory.
pub fn substitute_for(path: &Path) -> Option<PathBuf> {
    // A container's root may be FUSE or virtiofs, but is not shared.
    let device = |path: &Path| {
        path.ancestors()
            .find_map(|path| Some(fs::metadata(path).ok()?.dev()))
    };
    if is_local(path) || device(path) == device(Path::new("/")) {
        return None;
    }

    let named = ["SLURM_TMPDIR", "TMPDIR"]
        .into_iter()
        .filter_map(std::env::var_os);
    let mut bases: Vec<PathBuf> = named.map(PathBuf::from).collect();
    bases.extend(["/tmp", "/var/tmp", "/dev/shm"].map(PathBuf::from));
    bases.retain(|base| base.is_absolute() && is_local(base));
    bases.sort_by_cached_key(|base| is_in_memory(base));

    let found = bases.iter().find_map(|base| {
        private_directory(base)
            .inspect_err(|error| debug!("{}: {error}", base.display()))
            .ok()
    });
    if found.is_none() {
        warn!(
            "{} is on a shared file system, and no local one is writable: set TMPDIR",
            path.display()
        );
    }
    found
}

/// Returns whether `path` is, or would be created, on a file system of this machine alone.
fn is_local(path: &Path) -> bool {
    let open = |path| rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok();
    let nearest = path.ancestors().find_map(open);
    nearest.is_none_or(|file| FileSystem::of(file) == Ok(FileSystem::Local))
}

/// Returns whether `path` is, or would be created, on tmpfs. ramfs reports no size, which keeps a cache from growing too.
fn is_in_memory(path: &Path) -> bool {
    let nearest = path.ancestors().find_map(|path| rustix::fs::statfs(path).ok());
    nearest.is_some_and(|figures| figures.f_type == libc::TMPFS_MAGIC)
}

fn private_directory(base: &Path) -> io::Result<PathBuf> {
    let uid = rustix::process::geteuid().as_raw();
    let path = base.join(format!("afield-node-{uid}"));
    match DirBuilder::new().mode(0o700).create(&path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }

    let found = fs::symlink_metadata(&path)?;
    match found.is_dir() && found.uid() == uid && found.mode() & 0o077 == 0 {
        true => Ok(path),
        false => Err(io::Error::other(
            "another user has access to the node's directory",
        )),
    }
}
