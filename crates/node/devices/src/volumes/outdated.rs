//! Renames a volume's programs that a later build at home would have overwritten.

use std::ffi::OsString;
use std::fs::File;
use std::path::Path;

use afield_link::copies::OUTDATED;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, openat2, renameat, statat};
use rustix::io::Errno;

use super::{VolumeError, Volumes, at};

impl Volumes {
    /// Returns those of `programs` that it has renamed.
    pub(super) fn retire(
        &self,
        target: &Path,
        programs: &[(OsString, i128)],
    ) -> Result<Vec<OsString>, VolumeError> {
        let (top, _record) = self.hold(target)?;
        let mut renamed = Vec::new();
        for (member, built_ns) in programs {
            match retire(&top, member.as_ref(), *built_ns) {
                Ok(true) => renamed.push(member.clone()),
                Ok(false) | Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
                Err(errno) => return Err(at(&target.join(member))(errno.into())),
            }
        }
        Ok(renamed)
    }
}

fn retire(top: &File, member: &Path, built_ns: i128) -> rustix::io::Result<bool> {
    let (above, name) = member.parent().zip(member.file_name()).ok_or(Errno::INVAL)?;
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let beneath = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let directory = openat2(top, Path::new(".").join(above), flags, Mode::empty(), beneath)?;

    let status = statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let changed_ns = i128::from(status.st_ctime) * 1_000_000_000 + i128::from(status.st_ctime_nsec);
    if !FileType::from_raw_mode(status.st_mode).is_file() || changed_ns >= built_ns {
        return Ok(false);
    }

    // The program that was renamed before is older still.
    let mut new = name.to_owned();
    new.push(OUTDATED);
    renameat(&directory, name, &directory, new).map(|()| true)
}
