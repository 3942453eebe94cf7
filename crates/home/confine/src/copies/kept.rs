//! Moves aside those of home's files that a copy would replace, although their contents may exist nowhere else.
//!
//! They go to a new, numbered directory below [`KEPT`], and keep their paths within it. A database thus stays with its journals,
//! and no pattern such as `*.pt` matches a file twice. afield never removes them.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use afield_patterns::family_of;
use afield_text::{printable, shell_word};
use rustix::fs::{Mode, mkdirat, renameat};
use rustix::io::Errno;

use super::record::digest_at;
use super::stage::Stage;
use super::{CopyError, Destination, at};
use crate::no_follow;

/// A name at the top of home's directory.
pub(super) const KEPT: &str = ".afield-kept";

/// Maximum number of files that a message names.
const NAMES_MAX: usize = 5;

impl Stage<'_> {
    /// Returns those of home's files that `are_precious` and would get other contents, or are among the `removed`. The rest of
    /// their databases comes with them.
    pub fn endangered(
        &self,
        removed: &[&PathBuf],
        are_precious: impl Fn(&Path) -> bool,
    ) -> BTreeSet<PathBuf> {
        let status_at_home = |member: &Path| self.volume.join(member).symlink_metadata().ok();
        let is_unchanged = |member: &Path| {
            let (Some(file), Some(old)) = (self.files.get(member), status_at_home(member)) else {
                return false;
            };
            old.len() == file.status.len() && self.continues(member)
        };

        let affected = self.files.keys().chain(removed.iter().copied());
        let affected = affected.filter(|member| status_at_home(member).is_some());
        let lost = affected
            .clone()
            .filter(|it| are_precious(it) && !is_unchanged(it));
        let families = BTreeSet::from_iter(lost.map(|member| family_of(member, 0)));
        affected
            .filter(|it| families.contains(&family_of(it, 0)))
            .cloned()
            .collect()
    }

    /// Returns whether a staged file is known to begin with all of home's.
    pub fn continues(&self, member: &Path) -> bool {
        let path = self.volume.join(member);
        let head = |staged: &Path| {
            let head = File::open(staged)?.take(path.symlink_metadata()?.len());
            io::Result::Ok(*blake3::Hasher::new().update_reader(head)?.finalize().as_bytes())
        };
        let staged = self.files.get(member).filter(|file| file.status.is_file());
        staged.is_some_and(|file| head(&file.path).is_ok_and(|head| Some(head) == digest_at(&path)))
    }
}

/// Moves `members` of home's directory aside. If that fails, those that have been moved are named all the same.
pub(super) fn keep(
    home: Destination,
    volume: &Path,
    members: &BTreeSet<PathBuf>,
    notices: &mut Vec<String>,
) -> Result<(), CopyError> {
    if members.is_empty() {
        return Ok(());
    }
    let top = volume.join(KEPT);
    home.check_grant(&top, true)?;
    let directory = new_directory(home, &top).map_err(at(&top))?;

    let mut names = Vec::new();
    let result = members.iter().try_for_each(|member| {
        let (old, new) = (volume.join(member), directory.join(member));
        home.check_grant(&new, false)?;
        rename(home, &old, &new).map_err(at(&old))?;
        names.push(shell_word(member));
        Ok(())
    });

    if !names.is_empty() {
        let more = names.split_off(names.len().min(NAMES_MAX)).len();
        let more = if more > 0 {
            format!(" and {more} more")
        } else {
            String::new()
        };
        notices.push(printable(&format!(
            "volume {} on {} has another version of {}{more}; home's former one may exist nowhere else, so it is now in {}",
            shell_word(volume),
            home.node,
            names.join(", "),
            shell_word(&directory)
        )));
    }
    result
}

/// Creates the directory in `top` whose number follows the highest.
fn new_directory(home: Destination, top: &Path) -> io::Result<PathBuf> {
    let parent = no_follow::make_directory(top, 0o700, home.guard)?;
    let entries = no_follow::pinned(&parent).read_dir()?;
    let numbers = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    let name = (u64::from(numbers.max().unwrap_or(0)) + 1).to_string();

    match mkdirat(&parent, &name, Mode::RWXU) {
        Err(Errno::EXIST) => Err(io::Error::other(format!("{name} is in the way: move it away"))),
        made => Ok(made.map(|()| top.join(name))?),
    }
}

fn rename(home: Destination, old: &Path, new: &Path) -> io::Result<()> {
    no_follow::make_directory(new.parent().unwrap_or(new), 0o700, home.guard)?;
    let ((from, old_name), (to, new_name)) = (no_follow::parent(old)?, no_follow::parent(new)?);
    let _lock = no_follow::admit(home.guard, &to, new)?;
    Ok(renameat(from, old_name, &to, new_name)?)
}
