//! What decides a job's container, and why two jobs have different ones.

use std::ffi::OsString;
use std::path::Path;

use afield_link::contain::Project;
use afield_link::resources::NodeDirectory;
use afield_linux::Pid;
use afield_text::shown_path;
use afield_view::View;

/// Ends a message about a volume that two containers use.
pub(crate) const SHARED_VOLUME_RISK: &str =
    "Pid files do not work across containers, so do not run the same server in both";

/// A job that uses a container or volumes on a node.
#[derive(Debug, Default)]
pub(crate) struct Tenant {
    pub node: String,
    /// The number of its session, and that of its sandbox.
    pub session: (u64, u32),
    /// The directory of the `afield.toml` that applies to it, if it is contained.
    pub root: Option<OsString>,
    /// Set if it shares its container.
    pub project: Option<Project>,
    pub is_apart: bool,
    pub has_private_tmp: bool,
    pub credentials: String,
    pub view: View,
}

impl Tenant {
    /// Returns whether both jobs are in one container.
    pub fn is_with(&self, other: &Self) -> bool {
        self.project.is_some() && self.project == other.project && self.session == other.session
    }

    /// Returns a warning if this job shares a volume with the container of `other`, which `afield ps` lists as `pid`.
    pub fn shared_volume(&self, other: &Self, pid: Pid) -> Option<String> {
        let has_project = self.root.is_some() || other.root.is_some();
        if !has_project || !other.view.resources.is_contained || self.is_with(other) {
            return None;
        }

        let is_shared =
            |it: &&NodeDirectory| it.source.is_none() && other.view.resources.directories.contains(it);
        let volume = self.view.resources.directories.iter().find(is_shared)?;
        Some(format!(
            "this job shares the volume {} with another container on {}, because {}. {SHARED_VOLUME_RISK}. `afield ps` lists that \
             container under pid {pid}, and `afield stop {pid}` ends it",
            shown_path(volume.target()),
            self.node,
            self.cause(other)
        ))
    }

    /// Returns a message if `other` is in another shared container of this job's project.
    pub fn other_container(&self, other: &Self, pid: Pid) -> Option<String> {
        (self.project.as_ref()?.directory == other.project.as_ref()?.directory).then(|| {
            format!(
                "this job cannot join the project's container on {}, because {}. That one's processes may still hold locks: \
                 `afield ps` lists them under pid {pid}, and `afield stop {pid}` ends them",
                self.node,
                self.cause(other)
            )
        })
    }

    /// Says why this job is not in the container of `other`.
    fn cause(&self, other: &Self) -> String {
        let (own, theirs) = (&self.view, &other.view);
        if let Some(root) = other
            .root
            .as_ref()
            .filter(|it| self.root.as_ref().is_some_and(|own| own != *it))
        {
            return format!("that one belongs to the project {}", shown_path(Path::new(root)));
        }

        let causes = [
            (!own.resources.is_contained, "this job is not contained"),
            (
                self.root.is_none() && other.root.is_some(),
                "this job does not use the project's afield.toml",
            ),
            (
                self.root.is_some() && other.root.is_none(),
                "that one does not use the project's afield.toml",
            ),
            (
                self.is_apart,
                "--private-tmp or `layers.private_tmp` gives this job its own",
            ),
            (
                other.is_apart,
                "that one was started with --private-tmp or `layers.private_tmp`",
            ),
            (
                self.project.is_none(),
                "each job gets its own unless afield.toml has `contain = \"project\"`",
            ),
            (
                other.project.is_none(),
                "that one was started before afield.toml had `contain = \"project\"`",
            ),
            (
                own.devices.is_required(),
                "a job with --gpus or --device gets its own",
            ),
            (theirs.devices.is_required(), "that one has --gpus or --device"),
            (own.devices != theirs.devices, "`gpus` in afield.toml has changed"),
            (
                self.credentials != other.credentials,
                "their user, groups or capabilities differ",
            ),
            (
                own.no_network != theirs.no_network,
                "only one of them has --no-network",
            ),
            (
                own.resources.network != theirs.resources.network,
                "only one of them has --node-network",
            ),
            (
                own.rules != theirs.rules,
                "they differ in --read-only, --hide or --allow",
            ),
            (
                own.restrictions != theirs.restrictions,
                "the restricted node may access different files for each",
            ),
            (
                own.resources.directories != theirs.resources.directories,
                "their volumes or node directories differ",
            ),
            (
                self.has_private_tmp != other.has_private_tmp,
                "`private_tmp` in afield.toml has changed",
            ),
            (
                own.resources.formats != theirs.resources.formats,
                "home's binfmt_misc entries have changed",
            ),
            (self.project != other.project, "their layers differ"),
            (
                self.session.1 != other.session.1,
                "the pid of one of them was already in use on the node",
            ),
        ];
        let cause = causes
            .into_iter()
            .find_map(|(applies, text)| applies.then_some(text));
        cause
            .unwrap_or("a directory above a volume, a directory of the node or the node's limits have changed since that one started")
            .to_owned()
    }
}
