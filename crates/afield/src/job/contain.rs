//! Turns `--contain` and its ports into a job's settings.

use std::os::unix::fs::FileTypeExt;
use std::path::{Component, Path, PathBuf};

use afield_link::contain::{Containment, Project, ProjectRoot};
use afield_link::ports::Ports;
use afield_view::{PrivateTmp, View};

use crate::cli::ContainArguments;
use crate::config::ports;
use crate::failure::Failure;

/// Makes each contained job join the container of this directory, so that the tests of contained jobs can run in a shared one.
const TEST_PROJECT_VARIABLE: &str = "AFIELD_TEST_PROJECT";

/// Linux's limit on symbolic links in one path.
const LINKS_MAX: usize = 40;

#[derive(Clone, Default)]
pub struct Container {
    /// The directory of the project whose container the job joins.
    pub project: Option<PathBuf>,
    pub ports: Ports,
    /// Whether an option or a setting gives the job its own `/tmp`. That of the project's file is the container's instead.
    pub is_apart: bool,
}

impl Container {
    /// Returns the job's container, if it has one. That `of_project` includes the ports of the `arguments`.
    pub fn of(arguments: &ContainArguments, of_project: Option<Self>) -> Result<Option<Self>, Failure> {
        let given = Self {
            ports: arguments.ports(),
            ..Self::default()
        };
        let Some(container) = of_project.or(arguments.contain.then_some(given)) else {
            return match *arguments == ContainArguments::default() {
                true => Ok(None),
                false => Err(failure!(
                    "--publish and --home-port need --contain: without it, a job already shares localhost with this machine"
                )),
            };
        };

        ports::check(&container.ports.published, &container.ports.at_home)
            .map_err(|conflict| failure!("{conflict}: name it only once in --publish and --home-port"))?;
        Ok(Some(container))
    }

    /// Returns the settings for the node. The job's private `/tmp` is then the node's, and no layer of its `view`.
    pub fn containment(&self, view: &mut View, root: Option<&Path>, description: Vec<u8>) -> Containment {
        let ssh_agent = view.private_tmp.as_ref().filter(|_| !self.is_apart);
        let ssh_agent = ssh_agent.and_then(hidden_ssh_agent);
        let private_tmp = view.private_tmp.take().map(|mut private| {
            let directories = view.resources.directories.iter();
            let above =
                directories.filter_map(|it| it.target().strip_prefix(&private.directory).ok()?.iter().next());
            private.shared.extend(above.map(ToOwned::to_owned));
            private.shared.into_iter().collect()
        });
        view.exclusive
            .take_if(|_| view.audit.is_none() && !view.devices.is_required());

        // A daemon would resolve the paths of a job with its own `/tmp` in another one.
        let directory = self.project.clone().map(Into::into);
        let directory = directory.or_else(|| std::env::var_os(TEST_PROJECT_VARIABLE));
        let project = directory
            .filter(|_| !self.is_apart)
            .map(|directory| Project { directory, digest: 0 });

        let volumes = view.resources.directories.iter().filter(|it| it.source.is_none());
        Containment {
            project,
            started_in: root.map(ProjectRoot::at),
            directories_at_home: Vec::from_iter(volumes.map(|it| ProjectRoot::at(&it.target))),
            is_apart: self.is_apart,
            ports: self.ports.clone(),
            private_tmp,
            ssh_agent: ssh_agent.map(Into::into),
            has_secrets: !view.encrypt.is_empty(),
            description,
            ..Containment::default()
        }
    }
}

/// Returns the place, relative to a `private` directory, where `SSH_AUTH_SOCK` leads into that. For tmux, it is often a symbolic link.
fn hidden_ssh_agent(private: &PrivateTmp) -> Option<PathBuf> {
    let socket = std::path::absolute(std::env::var_os("SSH_AUTH_SOCK")?).ok()?;
    socket.metadata().ok().filter(|it| it.file_type().is_socket())?;

    let follow = |link: &PathBuf| Some(link.parent()?.join(link.read_link().ok()?));
    let steps = std::iter::successors(Some(socket.clone()), follow).take(LINKS_MAX);
    let hidden = steps
        .chain(socket.canonicalize())
        .find(|path| private.covers(path) && path.components().all(|part| part != Component::ParentDir))?;
    hidden.strip_prefix(&private.directory).ok().map(Into::into)
}
