//! `afield node volumes --copy`: copies files from a volume to the same paths at home.
//!
//! A job streams them as one archive, so their number costs no round trips. Home unpacks it in a new directory, and
//! renames only the requested paths into place. No file is thus ever half written, and the node chooses no destination.
//!
//! A restricted node chooses the volumes' paths and the archive's names, and can change the working tree meanwhile. Its
//! archive is therefore unpacked in afield's state directory, which no grant covers. Each file must then be one that a
//! job from the current directory could create itself, and is installed without following links.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{CStr, OsStr};
use std::fs::{self, DirBuilder, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::process::{Child, Command, Stdio};

use afield_confine::grant::Origin;
use afield_home_sys::signals;
use afield_link::resources::Volume;
use afield_linux::Pid;
use afield_proto::place::Place;
use afield_text::{counted, printable, shell_word};
use afield_view::{Access, Guard};
use rustix::fs::{AtFlags, CWD, linkat, renameat, unlinkat};
use rustix::io::Errno;

use super::links::bytes;
use super::{absolute, no_follow, output, resources, view};
use crate::cli::ViewOptions;
use crate::cli::nodes::NodeVolumes;
use crate::config::{Options, Settings};
use crate::failure::{Failure, error_text};

const CONFIGURES_REPOSITORY: &str = "it may configure a repository, and the node is restricted: name other paths, or set `hooks = true` for the node";

pub fn copy(
    choice: &NodeVolumes,
    volumes: &[Volume],
    place: &Place,
    settings: &Settings,
    options: &Options,
) -> Result<(), Failure> {
    let guard = guard(place, settings)?;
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
        check(&guard, volume.target.as_ref(), true)?;
        requests.entry(volume).or_default().push(member);
    }

    for (volume, mut members) in requests {
        members.sort();
        members.dedup_by(|inner, outer| inner.starts_with(outer));
        if let Some(warning) = afield_view::volumes::warning(volume, &choice.name) {
            afield_proto::print_notice(warning);
        }

        let mut stage = Stage::new(volume.target.as_ref(), members, &guard, &settings.state)?;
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

/// Returns the limits of a job that starts here, if the node is restricted.
fn guard(place: &Place, settings: &Settings) -> Result<Guard, Failure> {
    let Some(grant) = settings.grant(place) else {
        return Ok(Guard::default());
    };
    let origin = Origin::of_process(Pid::current());
    let mut view = view::rules_only(&ViewOptions::default(), settings, &origin.directory)?;
    grant.restrict(&mut view, Some(&origin));
    Ok(Guard::new(view, |_, _| {}))
}

/// Fails unless the node may put a file at `path`.
fn check(guard: &Guard, path: &Path, is_directory: bool) -> Result<(), Failure> {
    let Some(restriction) = guard.view().restrictions.first() else {
        return Ok(());
    };
    if guard.is_metadata(path) || guard.view().repositories().any(|roles| roles.protects(path)) {
        return Err(failure(path, CONFIGURES_REPOSITORY));
    }
    if guard.access(path) == Access::Write && (is_directory || guard.check_rename(path).is_ok()) {
        return Ok(());
    }

    let node = shell_word(restriction.node.as_ref());
    Err(failure(
        path,
        &format!(
            "restricted node {node} may not write there: name other paths, run this in the project's directory, or see `afield node allow`"
        ),
    ))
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

/// Returns how much a process has read, for the progress line.
fn amount_read(pid: Pid) -> Option<String> {
    let counters = String::from_utf8(afield_linux::proc::bytes(&format!("{pid}/io")).ok()?).ok()?;
    let count = counters.lines().next()?.strip_prefix("rchar: ")?.parse().ok()?;
    Some(format!(": {}", bytes(count)))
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
    guard: &'a Guard,
    /// The requested paths, relative to the volume.
    members: Vec<PathBuf>,
    /// A private directory. The archive decides the mode of `files`, which is inside.
    directory: PathBuf,
    files: PathBuf,
    /// The signal mask to restore once the copy is removed.
    blocked: Option<u64>,
}

impl<'a> Stage<'a> {
    fn new(volume: &'a Path, members: Vec<PathBuf>, guard: &'a Guard, state: &Path) -> Result<Self, Failure> {
        let parent = if guard.view().is_restricted() {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(state)
                .map_err(at(state))?;
            state
        } else {
            volume.ancestors().find(|above| above.exists()).unwrap_or(volume)
        };
        let id = afield_supervisor::random().map_err(Failure::internal)?;
        let directory = parent.join(format!(".afield-copy-{id:016x}"));
        DirBuilder::new()
            .mode(0o700)
            .create(&directory)
            .map_err(at(volume))?;

        let stage = Self {
            volume,
            guard,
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
        let packer = self.start_packer(node, options, writer);

        // Ctrl-C ends both children, and this process only after it has removed their files.
        self.blocked = Some(signals::set_blocked(signals::only(libc::SIGINT)));
        let tar = Pid::of(&unpacker);
        let describe = || {
            format!(
                "node {node}: copying from the volume{}",
                amount_read(tar).unwrap_or_default()
            )
        };
        let packed =
            afield_proto::progress::during(describe, || packer.and_then(|job| job.wait_with_output()));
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

    fn start_packer(&self, node: &str, options: &Options, archive: io::PipeWriter) -> io::Result<Child> {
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
            .stdout(archive)
            .stderr(Stdio::piped());

        // The volume may lack this directory. The one that replaces it decides the job's grant.
        if std::env::current_dir()?.starts_with(self.volume) {
            let top = no_follow::directory(self.volume)?;
            return job.current_dir(no_follow::pinned(&top)).spawn();
        }
        job.spawn()
    }

    /// Lists the files to install, each after its directory. Fails if one of home's is in the way.
    fn plan(&self, replaces_newer: bool) -> Result<Vec<(PathBuf, Metadata)>, Failure> {
        let mut entries = unlock(&self.files).map_err(at(self.volume))?;
        entries.retain(|(path, file)| {
            self.members
                .iter()
                .any(|member| path.starts_with(member) || file.is_dir() && member.starts_with(path))
        });

        for (member, new) in &entries {
            let path = &self.volume.join(member);
            check(self.guard, path, new.is_dir())?;

            let old = match path.symlink_metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                old => Some(old.map_err(at(path))?),
            };
            let time = |file: &Metadata| (file.mtime(), file.mtime_nsec());
            let why = match old {
                _ if new.rdev() != 0 => "it is a device: name other paths",
                _ if self.completes_repository(member) => CONFIGURES_REPOSITORY,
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

    /// Predicts a refusal during the installation, when other files would have been copied already.
    fn completes_repository(&self, member: &Path) -> bool {
        let find = |name: &CStr| {
            let other = member.with_file_name(OsStr::from_bytes(name.to_bytes()));
            match other != member && self.files.join(&other).symlink_metadata().is_ok() {
                true => Ok(()),
                false => Ok(self.volume.join(other).symlink_metadata().map(drop)?),
            }
        };
        self.guard.admit_name(&self.volume.join(member), find).err() == Some(afield_linux::Errno::EROFS)
    }

    /// Returns the number of files, and their size.
    fn install(&self, entries: &[(PathBuf, Metadata)]) -> Result<(u64, u64), Failure> {
        let (mut count, mut size, mut installed) = (0, 0, HashMap::new());
        for (member, file) in entries {
            let path = &self.volume.join(member);
            if file.is_dir() {
                // The next copy must be able to replace the files in it.
                no_follow::make_directory(path, file.mode() & 0o777 | 0o700, self.guard).map_err(at(path))?;
            } else {
                let other = installed
                    .insert(file.ino(), member.as_path())
                    .filter(|_| file.nlink() > 1);
                self.install_file(member, file, other).map_err(at(path))?;
                (count, size) = (count + 1, file.len().saturating_add(size));
            }
        }
        Ok((count, size))
    }

    /// `other` is a hard link to the same file that has been installed.
    fn install_file(&self, member: &Path, file: &Metadata, other: Option<&Path>) -> io::Result<()> {
        let (source, path) = (self.files.join(member), self.volume.join(member));
        let (directory, name) = no_follow::parent(&path)?;
        let _lock = no_follow::admit(self.guard, &directory, &path)?;
        match renameat(CWD, &source, &directory, name) {
            Err(Errno::XDEV) => {}
            renamed => return Ok(renamed?),
        }

        let draft = self.directory.file_name().unwrap_or_default();
        let link =
            |(from, old): (OwnedFd, &OsStr)| Ok(linkat(from, old, &directory, draft, AtFlags::empty())?);
        if file.is_file() {
            fs::set_permissions(&source, Permissions::from_mode(0o400))?;
        }
        let copied = match other {
            Some(other) => no_follow::parent(&self.volume.join(other)).and_then(link),
            None => no_follow::duplicate(&source, file, &directory, draft),
        };

        let installed = copied.and_then(|()| Ok(renameat(&directory, draft, &directory, name)?));
        match unlinkat(&directory, draft, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => installed,
            Err(errno) => installed.and(Err(errno.into())),
        }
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
