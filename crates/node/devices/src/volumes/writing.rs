//! Puts home's files into a volume: the results with which a new one starts, and the files that git tracks there.
//!
//! They are collected beside the volume, under numbers, and get their names once all are complete. A volume whose seeding is
//! interrupted thus stays new. As in [`reading`](super::reading), the kernel follows no link.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};

use afield_link::copies::{CopyReply, Delivered, Delivery, Purpose};
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, RenameFlags, Timespec, Timestamps, mkdirat, openat, renameat,
    renameat_with, statat, utimensat,
};
use rustix::io::Errno;

use super::{VolumeError, Volumes, at, identity};

pub(super) const INCOMING: &str = "incoming";

impl Volumes {
    pub(super) fn write(&self, delivery: &Delivery) -> Result<CopyReply, VolumeError> {
        let target = Path::new(&delivery.target);
        let (folder, (top, _record)) = (self.folder(target), self.hold(target)?);
        let stage = folder.join(INCOMING).join(match delivery.purpose {
            Purpose::Seed => "seed".to_owned(),
            Purpose::Update(number) => format!("{number:016x}"),
        });
        let is_seed = delivery.purpose == Purpose::Seed;
        if is_seed && !identity::is_new(&folder) {
            return discard(&stage).map(|()| CopyReply::NotNew).map_err(at(&stage));
        }

        let collected = collect(&stage, delivery).map_err(at(&stage));
        if collected.is_ok() && delivery.files.is_empty() {
            return Ok(CopyReply::Written);
        }
        let installed = collected.and_then(|()| {
            delivery.files.iter().enumerate().try_for_each(|(number, file)| {
                install(&complete(&stage, number), &top, file, !is_seed).map_err(at(&target.join(&file.path)))
            })
        });
        installed.and(discard(&stage).map_err(at(&stage)))?;

        match is_seed {
            true => identity::of(&folder).map(CopyReply::Seeded),
            false => Ok(CopyReply::Written),
        }
    }
}

pub(super) fn discard(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Writes the pieces to `stage`, and completes the files if this is the last part.
fn collect(stage: &Path, delivery: &Delivery) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(stage)?;
    let open = |number: usize, is_first: bool| {
        let path = stage.join(number.to_string());
        // An interrupted transfer may have left one.
        if is_first && path.exists() {
            fs::remove_file(&path)?;
        }
        File::options().write(true).create_new(is_first).open(path)
    };

    let invalid = || io::Error::new(ErrorKind::InvalidData, "home has sent an invalid file");
    for piece in &delivery.pieces {
        open(piece.file as usize, piece.offset == 0)?.write_all_at(&piece.bytes, piece.offset)?;
    }
    for (number, delivered) in delivery.files.iter().enumerate() {
        let file = open(number, delivered.bytes == 0)?;
        if file.metadata()?.len() != delivered.bytes || names(delivered).is_none() {
            return Err(invalid());
        }

        let (data, complete) = (stage.join(number.to_string()), complete(stage, number));
        match FileType::from_raw_mode(delivered.mode) {
            FileType::Symlink if delivered.bytes < libc::PATH_MAX as u64 => {
                symlink(OsStr::from_bytes(&fs::read(data)?), &complete)?;
            }
            FileType::Directory => fs::create_dir(&complete)?,
            FileType::RegularFile => {
                file.set_permissions(Permissions::from_mode(delivered.mode & 0o777))?;
                // An update is repeated for each job, but a seed that a crash has truncated would pass for a result.
                if delivery.purpose == Purpose::Seed {
                    file.sync_all()?;
                }
                fs::rename(data, &complete)?;
            }
            _ => return Err(invalid()),
        }

        let (tv_sec, tv_nsec) = delivered.modified;
        let time = Timespec { tv_sec, tv_nsec };
        let times = Timestamps {
            last_access: time,
            last_modification: time,
        };
        utimensat(CWD, complete, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}

/// Returns the path of a file that only lacks its name. It may be a link, so no piece is written there.
fn complete(stage: &Path, number: usize) -> PathBuf {
    stage.join(format!("{number}.complete"))
}

/// Returns a file's directory and name, if its path stays in the volume.
fn names(file: &Delivered) -> Option<(&Path, &OsStr)> {
    let path = Path::new(&file.path);
    let descends = path.components().all(|part| matches!(part, Component::Normal(_)));
    path.parent().zip(path.file_name()).filter(|_| descends)
}

/// Gives a staged file its name, unless that is taken. If it `replaces`, an older file yields, but no directory.
fn install(staged: &Path, top: &File, file: &Delivered, replaces: bool) -> io::Result<()> {
    let (above, name) = names(file).ok_or(ErrorKind::InvalidFilename)?;
    let mut directory = OwnedFd::from(top.try_clone()?);
    for part in above {
        match mkdirat(&directory, part, Mode::from_raw_mode(0o777)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(errno) => return Err(errno.into()),
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        directory = openat(&directory, part, flags, Mode::empty())?;
    }

    let rename = || renameat(CWD, staged, &directory, name);
    Ok(match statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(old) => {
            let is_older = (old.st_mtime, old.st_mtime_nsec as i64) < file.modified;
            match replaces && is_older && !FileType::from_raw_mode(old.st_mode).is_dir() {
                true => rename(),
                false => Ok(()),
            }
        }
        Err(Errno::NOENT) => match renameat_with(CWD, staged, &directory, name, RenameFlags::NOREPLACE) {
            // NFS lacks the flag.
            Err(Errno::INVAL) => rename(),
            Err(Errno::EXIST) => Ok(()),
            renamed => renamed,
        },
        Err(errno) => Err(errno),
    }?)
}
