//! Reads process memory from a checkpoint file, and converts the saved processes to the migration format for
//! a restore on a node.

use std::collections::HashSet;
use std::path::Path;

use afield_image::Image;
use afield_link::migration::MovedGuest;
use afield_link::wire::{Descriptor, INHERITED_DIRECTORY, Inherited, Spawn};
use afield_linux::Pid;
use afield_linux::arch::{self, Platform};

use crate::error::{Error, item};
use crate::state::{Process, State, Target};
use crate::{FileError, Reader};

/// Limit on descriptor numbers: the default of `fs.nr_open`.
const DESCRIPTORS_MAX: u32 = 1 << 20;

/// A verified checkpoint file with its decoded state.
#[derive(Debug)]
pub struct Checkpoint {
    pub(crate) reader: Reader,
    pub state: State,
}

impl Checkpoint {
    /// Opens a checkpoint file, and verifies its checksums and its process images.
    pub fn open(path: &Path) -> Result<Self, Error> {
        let reader = Reader::open(path)?;
        // Another architecture's registers do not parse.
        let state: State = reader
            .state()
            .map_err(|error| foreign_architecture(&reader).unwrap_or(error.into()))?;
        let mut pids = HashSet::new();
        for process in &state.processes {
            process.image.check()?;
            if !pids.insert(process.pid)
                || process.pid.to_rustix().is_none()
                || process.mapped.len() != process.image.files.len()
                || process
                    .descriptors
                    .iter()
                    .any(|(number, _)| *number >= DESCRIPTORS_MAX)
            {
                return Err(Error::Inconsistent);
            }
        }

        match state
            .process(state.root)
            .is_some_and(|root| !pids.contains(&root.parent))
        {
            true => Ok(Self { reader, state }),
            false => Err(Error::Inconsistent),
        }
    }

    /// Passes a process's memory to `sink`, in the chunks of [`afield_image::Pages`]. Later chunks overwrite
    /// earlier ones.
    pub fn memory<E: From<FileError>>(
        &self,
        process: &Process,
        mut sink: impl FnMut(&mut Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        let (stream, records) = (process.pid.into(), process.memory);
        let present = process.image.present.as_deref().unwrap_or_default();
        self.reader.read(
            stream,
            records.first..records.stopped,
            |chunk| match afield_image::chunks::clip(chunk, present) {
                true => sink(chunk),
                false => Ok(()),
            },
        )?;
        self.reader.read(stream, records.stopped.., sink)
    }

    /// Converts a checkpointed process to the migration format, for restoring on a node as `pid`.
    ///
    /// `descriptors` lists the files that the process's new deputy holds open. The node opens other files
    /// itself: `locate` takes an index into the checkpoint's file table, and returns that file's path and
    /// inode number.
    pub fn guest<E: ToString>(
        &self,
        process: &Process,
        pid: Pid,
        mut descriptors: Vec<Descriptor>,
        lock_owners: &[(u64, Pid)],
        locate: impl Fn(usize) -> Result<(Vec<u8>, u64), E>,
    ) -> Result<(MovedGuest, Image), Error> {
        let open = |file, flags: u32, offset| {
            let (path, inode) = locate(file).map_err(|why| Error::Refused(why.to_string()))?;
            Ok::<_, Error>(Inherited::File {
                node: 0,
                path,
                inode,
                // Earlier releases have stored the mark.
                flags: match flags & libc::O_DIRECTORY as u32 {
                    0 => flags,
                    _ => flags & !INHERITED_DIRECTORY,
                },
                offset,
            })
        };

        let mut described = HashSet::new();
        for (number, target) in &process.descriptors {
            let lender = self.state.lender_on_node(process, *number);
            let borrowed = lender.map(|(pid, number)| Target::Portable(Inherited::Borrowed { pid, number }));
            let object = match *borrowed.as_ref().unwrap_or(target) {
                Target::Description(_) => continue,
                Target::File { file, flags, offset } => open(file, flags, offset)?,
                Target::Private { object, end } => Inherited::NodeLocal {
                    object: object as u64,
                    end,
                    spec: match described.insert(object) {
                        true => Some(Box::new(item(&self.state.objects, object)?.clone())),
                        false => None,
                    },
                },
                Target::Portable(Inherited::Path {
                    ref path,
                    flags,
                    offset,
                }) => Inherited::Path {
                    path: process.renumber(path, pid),
                    flags,
                    offset,
                },
                Target::Portable(ref object) => object.clone(),
            };

            descriptors.push(Descriptor {
                number: *number,
                object,
            });
        }

        descriptors.sort_by_key(|descriptor| descriptor.number);
        let mut image = process.image.clone();
        (image.present, image.lock_owners) = (None, lock_owners.iter().copied().collect());
        let mapped = process.mapped.iter().zip(&image.files);
        let mapped = mapped.filter_map(|(index, file)| Some(open((*index)?, mapping_flags(file), 0)));
        let sigchld = image
            .dispositions
            .iter()
            .find(|action| i32::from(action.signal) == libc::SIGCHLD);
        let guest = MovedGuest {
            // The agent adds what it reads from the deputy, and the rest is part of the image.
            spawn: Spawn {
                pid,
                program: Vec::new(),
                arguments: Vec::new(),
                environment: Vec::new(),
                directory: Vec::new(),
                umask: process.umask,
                limits: process.limits.clone(),
                ignored: 0,
                blocked: 0,
                ids: [0; 6],
                ipc_owner: false,
                childless: false,
                clocks_ns: [0; 2],
                clock_use: Default::default(),
                cpus: Vec::new(),
                is_spread: false,
                containment: None,
                deferral: Default::default(),
                python_module: None,
                devices: Some(process.devices.clone()),
                descriptors,
            },
            closed_on_execve: process.closed_on_exec.clone(),
            mapped: mapped.collect::<Result<_, _>>()?,
            ties: Vec::new(),
            sharers: Vec::new(),
            locked: Vec::new(),
            sigchld_disposition: sigchld.map_or((false, 0), |action| {
                (action.handler == libc::SIG_IGN as u64, action.flags as u32)
            }),
            death_signal: false,
            image: image.encode()?,
        };
        Ok((guest, image))
    }
}

/// Returns the refusal for a checkpoint from another architecture.
fn foreign_architecture(reader: &Reader) -> Option<Error> {
    #[derive(serde::Deserialize)]
    struct Head {
        platform: Option<Platform>,
    }

    let Head { platform } = reader.state().ok()?;
    let name = platform
        .as_ref()
        .map_or("x86_64", |platform| platform.architecture.as_str());
    (name != arch::NAME).then(|| {
        Error::Refused(format!(
            "the checkpoint was taken on {}, and this machine is {}; restore it on the same architecture",
            name.escape_debug(),
            arch::NAME
        ))
    })
}

/// Returns the flags with which to open a file in order to map it.
pub(crate) fn mapping_flags(file: &afield_image::MappedFile) -> u32 {
    (if file.writable {
        libc::O_RDWR
    } else {
        libc::O_RDONLY
    }) as u32
}

impl Process {
    /// Returns the command name (`comm`).
    pub fn name(&self) -> &[u8] {
        self.image.threads.first().map_or(&[], |thread| &thread.name)
    }

    /// Rewrites a path under this saved process's `/proc/PID` directory to use `pid`, its pid after the
    /// restore. Returns other paths unchanged.
    pub(crate) fn renumber(&self, path: &[u8], pid: Pid) -> Vec<u8> {
        match path.strip_prefix(format!("/proc/{}/", self.pid).as_bytes()) {
            Some(rest) => [format!("/proc/{pid}/").as_bytes(), rest].concat(),
            None => path.to_vec(),
        }
    }
}
