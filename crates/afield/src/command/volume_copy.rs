//! `afield node volumes --copy`: copies files from a volume to the same paths at home.
//!
//! A job streams them as one archive, so their number costs no round trips. Home unpacks it in a new directory, and
//! renames only the requested paths into place. No file is thus ever half written, and the node chooses no destination.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};

use afield_home_sys::signals;
use afield_link::resources::Volume;
use afield_text::{counted, printable};

use super::links::bytes;
use super::{absolute, output, resources};
use crate::cli::nodes::NodeVolumes;
use crate::config::Options;
use crate::failure::{Failure, error_text};

pub fn copy(choice: &NodeVolumes, volumes: &[Volume], options: &Options) -> Result<(), Failure> {
    let mut requests: BTreeMap<&Volume, Vec<PathBuf>> = BTreeMap::new();
    for given in &choice.copy {
        let found = locate(&absolute(given.clone()), volumes)
            .or_else(|| locate(&resources::target_of(given), volumes));
        let (volume, member) = found.ok_or_else(|| {
            failure(
                given,
                &format!("not in a volume; see `afield node volumes {}`", choice.name),
            )
        })?;
        requests.entry(volume).or_default().push(member);
    }

    for (volume, mut members) in requests {
        members.sort();
        members.dedup_by(|inner, outer| inner.starts_with(outer));
        if let Some(warning) = afield_view::volumes::warning(volume, &choice.name) {
            afield_proto::print_notice(warning);
        }

        let mut stage = Stage::new(volume.target.as_ref(), members)?;
        stage.fetch(&choice.name, options)?;
        let (count, size) = stage.install(&stage.plan(choice.force)?)?;
        output(&format!(
            "copied {} ({}) to {}\n",
            counted(count, "file", "files"),
            bytes(size),
            printable(&volume.target.to_string_lossy())
        ))?;
    }
    Ok(())
}

/// Returns the innermost volume that has `path`, and the path within it.
fn locate<'a>(path: &Path, volumes: &'a [Volume]) -> Option<(&'a Volume, PathBuf)> {
    path.ancestors().find_map(|above| {
        let (target, member) = (resources::target_of(above), path.strip_prefix(above).ok()?);
        let volume = volumes.iter().find(|volume| volume.target == target)?;
        let descends = member
            .components()
            .all(|part| matches!(part, Component::Normal(_)));
        descends.then(|| (volume, member.components().collect()))
    })
}

fn failure(path: &Path, why: &str) -> Failure {
    Failure::internal(printable(&format!("cannot copy {}: {why}", path.display())))
}

fn at(path: &Path) -> impl Fn(io::Error) -> Failure {
    |error| failure(path, &error_text(&error))
}

/// The temporary copy of a volume's files.
struct Stage<'a> {
    volume: &'a Path,
    /// The requested paths, relative to the volume.
    members: Vec<PathBuf>,
    /// A private directory. The archive decides the mode of `files`, which is inside.
    directory: PathBuf,
    files: PathBuf,
    /// The signal mask to restore once the copy is removed.
    blocked: Option<u64>,
}

impl<'a> Stage<'a> {
    fn new(volume: &'a Path, members: Vec<PathBuf>) -> Result<Self, Failure> {
        let nearest = volume.ancestors().find(|above| above.exists()).unwrap_or(volume);
        let id = afield_supervisor::random().map_err(Failure::internal)?;
        let directory = nearest.join(format!(".afield-copy-{id:016x}"));
        DirBuilder::new()
            .mode(0o700)
            .create(&directory)
            .map_err(at(volume))?;

        let stage = Self {
            volume,
            members,
            files: directory.join("files"),
            directory,
            blocked: None,
        };
        fs::create_dir(&stage.files).map_err(at(volume))?;
        Ok(stage)
    }

    fn fetch(&mut self, node: &str, options: &Options) -> Result<(), Failure> {
        let volume = self.volume;
        let (reader, writer) = io::pipe().map_err(at(volume))?;
        let mut unpacker = Command::new("tar")
            .args([
                "-xf",
                "-",
                "--no-same-owner",
                "--no-same-permissions",
                "--warning=no-timestamp",
            ])
            .current_dir(&self.files)
            .env_remove("TAR_OPTIONS")
            .stdin(reader)
            .spawn()
            .map_err(|error| failure(volume, &format!("tar: {}; install GNU tar", error_text(&error))))?;
        let packer = self
            .packer(node, options)
            .and_then(|mut job| job.stdout(writer).spawn());

        // Ctrl-C ends both children, and this process only after it has removed their files.
        self.blocked = Some(signals::set_blocked(signals::only(libc::SIGINT)));
        let packed = packer.and_then(|job| job.wait_with_output());
        let (unpacked, packed) = (unpacker.wait().map_err(at(volume))?, packed.map_err(at(volume))?);
        if packed.status.success() && unpacked.success() {
            return Ok(());
        }

        for line in String::from_utf8_lossy(&packed.stderr).lines() {
            afield_proto::print_notice(printable(line.trim_start_matches("afield: ")));
        }
        Err(failure(
            volume,
            "the transfer has failed, so home's files there are unchanged",
        ))
    }

    fn packer(&self, node: &str, options: &Options) -> io::Result<Command> {
        let mut job = Command::new(std::env::current_exe()?);
        job.args(options.path_arguments())
            .args([
                "run",
                "--quiet",
                "--no-project",
                "--on",
                node,
                "--node-dir",
                "none",
                "--node-volume",
            ])
            .arg(self.volume)
            .args([
                "tar",
                "-cf",
                "-",
                "--format=posix",
                "--sparse",
                "--numeric-owner",
                "--no-unquote",
                "-C",
            ])
            .arg(self.volume)
            .args(self.members.iter().map(|member| Path::new(".").join(member)))
            .env("AFIELD_SPREAD", "false")
            .env_remove("TAR_OPTIONS")
            .stdin(Stdio::null())
            .stderr(Stdio::piped());

        // The volume may lack this directory.
        if std::env::current_dir()?.starts_with(self.volume) {
            job.current_dir(self.volume);
        }
        Ok(job)
    }

    /// Lists the files to install, each after its directory. Fails if one of home's is in the way.
    fn plan(&self, replaces_newer: bool) -> Result<Vec<(PathBuf, Metadata)>, Failure> {
        let mut entries = unlock(&self.files).map_err(at(self.volume))?;
        entries.retain(|(path, file)| {
            self.members
                .iter()
                .any(|member| path.starts_with(member) || file.is_dir() && member.starts_with(path))
        });

        for (path, new) in &entries {
            let path = &self.volume.join(path);
            let old = match path.symlink_metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                old => Some(old.map_err(at(path))?),
            };
            let time = |file: &Metadata| (file.mtime(), file.mtime_nsec());
            let why = match old {
                _ if new.rdev() != 0 => "it is a device: name other paths",
                Some(old) if old.is_dir() != new.is_dir() => {
                    "it is a directory on only one side: move home's away"
                }
                Some(old) if !old.is_dir() && time(&old) > time(new) && !replaces_newer => {
                    "home's file is newer: replace it with --force"
                }
                _ => continue,
            };
            return Err(failure(path, why));
        }
        Ok(entries)
    }

    /// Returns the number of files, and their size.
    fn install(&self, entries: &[(PathBuf, Metadata)]) -> Result<(u64, u64), Failure> {
        let (mut count, mut size) = (0, 0);
        for (member, file) in entries {
            let path = &self.volume.join(member);
            if file.is_dir() {
                // The next copy must be able to replace the files in it.
                let mode = file.mode() & 0o777 | 0o700;
                DirBuilder::new()
                    .recursive(true)
                    .mode(mode)
                    .create(path)
                    .map_err(at(path))?;
            } else {
                fs::rename(self.files.join(member), path).map_err(at(path))?;
                (count, size) = (count + 1, file.len().saturating_add(size));
            }
        }
        Ok((count, size))
    }
}

impl Drop for Stage<'_> {
    fn drop(&mut self) {
        if let Err(error) = unlock(&self.directory).and_then(|_| fs::remove_dir_all(&self.directory)) {
            afield_proto::print_notice(format!(
                "cannot remove {}: {}",
                self.directory.display(),
                error_text(&error)
            ));
        }
        if let Some(blocked) = self.blocked {
            signals::set_blocked(blocked);
        }
    }
}

/// Makes a tree's directories writable. Returns its relative paths with their former attributes, parents first.
fn unlock(top: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let (mut pending, mut entries) = (vec![PathBuf::new()], Vec::new());
    while let Some(member) = pending.pop() {
        let path = top.join(&member);
        let file = path.symlink_metadata()?;
        if file.is_dir() {
            fs::set_permissions(&path, Permissions::from_mode(0o700))?;
            for entry in path.read_dir()? {
                pending.push(member.join(entry?.file_name()));
            }
        }
        entries.push((member, file));
    }
    Ok(entries)
}
