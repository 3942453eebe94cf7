//! Prepares the volumes of a starting job. One that has outlasted its project, or a clean at home, is emptied or kept as the job
//! has chosen. Without a choice, the job does not start.
//!
//! A session's volumes are mounted again once a directory above one has been replaced, and the node then describes them too. So
//! only a session's first job waits for the node, and the first after a clean.
//!
//! A volume records the inode number and birth time of its project, or else of the directory above it. Without birth times, as on
//! NFS, a new directory with the old inode number goes unnoticed, unless it counts as a clean. `--adopt --from` needs the new
//! volume to be empty or removed.

use std::ffi::OsString;
use std::path::Path;

use afield_confine::copies::claim_of;
use afield_link::resources::{Claims, NodeResources, Project, SET_ASIDE, Volume, VolumeRequest};
use afield_link::secure::files::FileError;
use afield_link::wire::presentable;
use afield_linux::Pid;
use afield_proto::messages::{Outlasted, VolumeChoices};
use afield_rpc::CallError;
use afield_text::{printable, shell_word, shown_path};
use afield_view::View;
use afield_view::notice_history::NoticeHistory;
use afield_view::volumes::{is_in_place, is_orphaned};

use super::{Export, node_directories, unused_volumes};

/// Why a job cannot use its volumes as they are.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error("the user has yet to decide about a volume")]
    Undecided(Vec<Outlasted>),
    #[error("cannot tell whether a volume has been cleaned at home: {0}")]
    Record(#[from] FileError),
    #[error("cannot prepare the job's volumes: {0}")]
    Call(#[from] CallError),
    #[error("cannot prepare the job's volumes: {}", presentable(.0))]
    Node(String),
    #[error(
        "a job of the project that had this path before still uses volume {}: end it with `afield stop {pid}`",
        shown_path(target.as_ref())
    )]
    InUse { target: OsString, pid: Pid },
}

/// Finds a running job that uses a volume for another project than this one.
pub(crate) type FormerUser<'a> = &'a dyn Fn(&OsString, Project) -> Option<Pid>;

impl Export {
    /// Returns what a job with this `view` has to say about the node's directories.
    pub(crate) fn directory_notices(&self, view: &View, state: &Path) -> Vec<String> {
        let (node, history) = (self.link.name(), &NoticeHistory::new(state));
        let mut notices = Vec::new();
        for directory in &view.resources.directories {
            let subject = format!("hidden {node} {}", shown_path(directory.target()));
            let message = node_directories::hidden_files(directory.target(), state);
            notices.extend(history.news(&subject, Vec::from_iter(message)));
        }

        notices.extend(self.confinement.loan().unused.take_notice(history, node));
        notices
    }

    /// Returns the claims with which the session's last job has started.
    pub(crate) fn claims(&self) -> Claims {
        self.confinement.loan().settled()
    }

    /// Makes the volumes ready for a job, and adds its messages to `notices`.
    pub(crate) fn prepare_volumes(
        &self,
        choices: &VolumeChoices,
        former_user: FormerUser,
        state: &Path,
        notices: &mut Vec<String>,
    ) -> Result<(), VolumeError> {
        let loan = self.confinement.loan();
        let claims = claims_of(&self.resources(), state)?;
        let volumes = match loan.take_claimed().filter(|(claimed, _)| *claimed == claims) {
            Some((_, answer)) => answer.map_err(VolumeError::Node)?,
            None if claims.is_empty() || claims == loan.settled() => return Ok(()),
            None => {
                tracing::debug!("a job waits for the claim of its volumes");
                self.ask(VolumeRequest::Claim(claims.clone()))?
            }
        };

        loan.unseeded.note(&volumes);

        let mut undecided = Vec::new();
        for (target, project) in &claims {
            let Some((volume, recorded)) = find(&volumes, target) else {
                notices.push(announcement(
                    target.as_ref(),
                    *project,
                    &volumes,
                    self.link.name(),
                ));
                continue;
            };
            let is_replaced = is_orphaned(volume);
            let outlasted = Outlasted {
                target: target.clone(),
                is_replaced,
            };

            if !is_replaced && project.cleaned_ns <= recorded.cleaned_ns {
                self.update_record(volume, recorded, *project)?;
            } else if choices.kept.contains(target) {
                self.adopt(target, *project)?;
            } else if !choices.builds.contains(target) && !choices.emptied.contains(target) {
                undecided.push(outlasted);
            } else if let Some(pid) = former_user(target, *project).filter(|_| is_replaced) {
                // Its outputs would mix with the new project's.
                let target = target.clone();
                return Err(VolumeError::InUse { target, pid });
            } else {
                notices.push(self.set_aside(&outlasted, volume, recorded, *project)?);
            }
        }
        if !undecided.is_empty() {
            return Err(VolumeError::Undecided(undecided));
        }

        let is_other = |volume: &Volume| claims.iter().all(|(target, _)| *target != volume.target);
        let others = volumes.into_iter().filter(is_other).collect();
        unused_volumes::examine(others, loan, &self.link, &NoticeHistory::new(state));
        loan.settle(claims);
        Ok(())
    }

    /// Empties the build directory of a running job if the last clean of its `project` is pending, and returns the message for that.
    pub(crate) fn follow_clean(
        &self,
        target: &OsString,
        project: Project,
    ) -> Result<Option<String>, VolumeError> {
        let volumes = self.ask(VolumeRequest::Claim(vec![(target.clone(), project)]))?;
        let outlasted = Outlasted {
            target: target.clone(),
            is_replaced: false,
        };
        find(&volumes, target)
            .filter(|(_, recorded)| project.cleaned_ns > recorded.cleaned_ns)
            .map(|(volume, recorded)| self.set_aside(&outlasted, volume, recorded, project))
            .transpose()
    }

    pub(crate) fn has_files(&self, target: &OsString, project: Project) -> Result<bool, VolumeError> {
        let volumes = self.ask(VolumeRequest::Claim(vec![(target.clone(), project)]))?;
        Ok(find(&volumes, target).is_some_and(|(volume, _)| !volume.is_empty))
    }

    fn ask(&self, request: VolumeRequest) -> Result<Vec<Volume>, VolumeError> {
        self.link.node().volumes(request)?.map_err(VolumeError::Node)
    }

    /// Returns the message for the job.
    fn set_aside(
        &self,
        outlasted: &Outlasted,
        volume: &Volume,
        former: Project,
        project: Project,
    ) -> Result<String, VolumeError> {
        self.ask(VolumeRequest::SetAside {
            target: outlasted.target.clone(),
            former,
            project,
        })?;

        let place = Path::new(&volume.source).with_file_name(SET_ASIDE);
        let (place, node) = (
            presentable(&shown_path(&place)),
            shell_word(self.link.name().as_ref()),
        );
        Ok(printable(&format!(
            "{outlasted}, so its volume on {node} starts empty; the former files stay in {place} there \
             until the next clean, or `afield node volumes {node} --prune`"
        )))
    }

    fn adopt(&self, target: &OsString, project: Project) -> Result<(), VolumeError> {
        let request = VolumeRequest::Adopt {
            target: target.clone(),
            project,
            former: None,
        };
        self.ask(request).map(drop)
    }

    /// Corrects the record of a volume that a project has since come to name, or whose mount point is not the recorded one.
    fn update_record(&self, volume: &Volume, recorded: Project, project: Project) -> Result<(), VolumeError> {
        let project = Project {
            cleaned_ns: recorded.cleaned_ns,
            ..project
        };
        match recorded != project && recorded.levels <= project.levels && is_in_place(volume) {
            true => self.adopt(&volume.target, project),
            false => Ok(()),
        }
    }
}

pub(super) fn claims_of(resources: &NodeResources, state: &Path) -> Result<Claims, FileError> {
    let volumes = resources
        .directories
        .iter()
        .filter(|directory| directory.source.is_none());
    volumes
        .map(|volume| Ok((volume.target.clone(), claim_of(volume.target(), state)?)))
        .collect()
}

/// Returns a claimed volume and its recorded project, unless it is new.
fn find<'a>(volumes: &'a [Volume], target: &OsString) -> Option<(&'a Volume, Project)> {
    let volume = volumes.iter().find(|volume| volume.target == *target)?;
    Some((volume, volume.project?))
}

/// Announces a new volume, and names the one among `others` that the project had before it was renamed.
fn announcement(target: &Path, project: Project, others: &[Volume], node: &str) -> String {
    let former = others.iter().find(|other| {
        other.project.is_some_and(|it| it.is_same(project))
            && Path::new(&other.target).file_name() == target.file_name()
            && is_orphaned(other)
    });

    let (path, node) = (shell_word(target), shell_word(node.as_ref()));
    let mut text = format!("volume {path} is new on {node}");
    if let Some(former) = former {
        text += &format!(
            "; to use the volume that this directory had before it was renamed, run `afield node volumes \
             {node} --adopt {path} --from {}`",
            presentable(&shell_word(former.target.as_ref()))
        );
    }
    printable(&text)
}
