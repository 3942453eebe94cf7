//! Records the directory at home for which each volume was made. Only home can tell whether it is still the same.
//!
//! The record is a file of its own, so that earlier releases still open the volume.

use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use afield_link::resources::{DIRECTORIES_MAX, Project, Volume};
use afield_linux::atomic_file::{self, Options};

use super::{DATA, VolumeError, Volumes, aside, at, describe_folder, forget, read_record};

const PROJECT: &str = "project";

impl Volumes {
    pub(super) fn claim(&self, claims: &[(OsString, Project)]) -> Result<Vec<Volume>, VolumeError> {
        let mut volumes = Vec::new();
        for (target, project) in claims.iter().take(DIRECTORIES_MAX) {
            let folder = self.folder(target.as_ref());
            let recorded = read(&folder)?;
            let is_empty = fs::read_dir(folder.join(DATA))
                .map_err(at(&folder))?
                .next()
                .is_none();
            let is_new = is_empty && !recorded.is_some_and(|it| it.is_same(*project));
            if is_new || recorded.is_none_or(|it| is_empty && it.cleaned_ns < project.cleaned_ns) {
                write(&folder, *project).map_err(at(&folder))?;
            }

            let mut volume = describe_folder(&folder, target.clone());
            volume.project.take_if(|_| is_new);
            volumes.push(volume);
        }

        // Other volumes that are damaged do not concern this job.
        for folder in self.folders()? {
            if let (Ok(Some(_)), Ok((_, target))) = (read(&folder), read_record(&folder))
                && volumes.iter().all(|volume| volume.target != target)
            {
                volumes.push(describe_folder(&folder, target));
            }
        }
        Ok(volumes)
    }

    pub(super) fn adopt(
        &self,
        target: &Path,
        project: Project,
        former: Option<&Path>,
    ) -> Result<(), VolumeError> {
        if let Some(former) = former.filter(|former| *former != target) {
            self.rename(former, target)?;
        }

        let folder = self.folder(target);
        if !folder.exists() {
            return Err(VolumeError::Unknown);
        }
        read_record(&folder)?;
        write(&folder, project).map_err(at(&folder))
    }

    /// If this is interrupted, one of the two volumes has all the files.
    fn rename(&self, former: &Path, target: &Path) -> Result<(), VolumeError> {
        let (old, _old_lock) = self.seize(former)?;
        drop(self.open(target)?);
        let (new, _new_lock) = self.seize(target)?;

        super::duplicates::remove(&new.join(DATA), &old.join(DATA)).map_err(at(&new))?;
        match fs::rename(old.join(DATA), new.join(DATA)) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::DirectoryNotEmpty | ErrorKind::AlreadyExists
                ) =>
            {
                Err(VolumeError::NotEmpty)
            }
            renamed => {
                renamed.map_err(at(&old))?;
                super::identity::transfer(&old, &new).map_err(at(&old))?;
                aside::hand_over(&old, &new)?;
                forget(&old).map_err(at(&old))
            }
        }
    }
}

pub(super) fn read(folder: &Path) -> Result<Option<Project>, VolumeError> {
    let path = folder.join(PROJECT);
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(VolumeError::File(path, error)),
        Ok(text) => parse(&text).map(Some).ok_or(VolumeError::Project(path)),
    }
}

fn parse(text: &str) -> Option<Project> {
    let mut words = text.split_whitespace();
    Some(Project {
        levels: words.next()?.parse().ok()?,
        inode: words.next()?.parse().ok()?,
        birth_ns: words.next()?.parse().ok()?,
        mount_levels: words.next().map(str::parse).transpose().ok()?,
        cleaned_ns: words.next().map_or(Ok(0), str::parse).ok()?,
    })
}

pub(super) fn text_of(project: Project) -> String {
    let Project {
        levels,
        inode,
        birth_ns,
        mount_levels,
        cleaned_ns,
    } = project;
    // Home always finds a mount point, if only the root.
    let rest = mount_levels.map(|levels| format!(" {levels} {cleaned_ns}"));
    format!("{levels} {inode} {birth_ns}{}\n", rest.unwrap_or_default())
}

pub(super) fn write(folder: &Path, project: Project) -> io::Result<()> {
    let text = text_of(project);
    atomic_file::replace(&folder.join(PROJECT), text.as_bytes(), Options::PLAIN.synced())
}

pub(super) fn remove(folder: &Path) -> io::Result<()> {
    match fs::remove_file(folder.join(PROJECT)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
