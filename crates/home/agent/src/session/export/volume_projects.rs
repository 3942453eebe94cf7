//! Tells a starting job which of its volumes are new, were made for another directory, or have outlasted home's.
//!
//! A session's volumes are mounted again once a directory above one has been replaced, and the node then answers this too. So
//! only a session's first job waits for the node, and the first after home's directory was removed or emptied.
//!
//! A volume records the inode number and birth time of its project, or else of the directory above it. Without birth times, as on
//! NFS, a new directory with the old inode number goes unnoticed. `--adopt --from` needs the new volume to be
//! empty or removed.

use std::ffi::OsString;
use std::io;
use std::path::Path;

use afield_confine::copies::{Cleaning, note_directory};
use afield_link::resources::{Claims, NodeResources, Project, Volume, VolumeRequest};
use afield_link::wire::presentable;
use afield_text::{printable, shell_word, shown_path};
use afield_view::View;
use afield_view::notice_history::NoticeHistory;
use afield_view::volumes::{is_in_place, is_orphaned, project_of, warning};

use super::{Export, node_directories, unused_volumes};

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
        match self.claim_volumes(history) {
            Ok(more) => notices.extend(more),
            Err(error) => notices.push(format!(
                "cannot tell for which directory the volumes on {node} were made: {}",
                presentable(&error.to_string())
            )),
        }
        notices
    }

    /// Remembers a directory that a copy may have created or filled. Returns a message if it was cleaned during the job.
    pub(crate) fn note_copies(&self, target: &Path, state: &Path) -> Option<String> {
        let (node, history) = (self.link.name(), NoticeHistory::new(state));
        let cleaning = target
            .exists()
            .then(|| note_directory(target, node, &history))??;
        Some(not_cleaned(target, cleaning, node))
    }

    fn claim_volumes(&self, history: &NoticeHistory) -> io::Result<Vec<String>> {
        let loan = self.confinement.loan();
        let (claims, answer) = loan.take_claimed().unzip();
        let claims = claims.map_or_else(|| claims_of(&self.resources()), Ok)?;
        let targets = claims.iter().map(|(target, _)| target);
        let cleaned: Vec<_> = targets
            .filter_map(|target| {
                Some((
                    target,
                    note_directory(target.as_ref(), self.link.name(), history)?,
                ))
            })
            .collect();
        if claims.is_empty() || answer.is_none() && loan.owns_volumes() && cleaned.is_empty() {
            return Ok(Vec::new());
        }

        if answer.is_none() {
            tracing::debug!("a job waits for the claim of its volumes");
        }
        let answer = answer.map_or_else(
            || self.link.node().volumes(VolumeRequest::Claim(claims.clone())),
            Ok,
        );
        let volumes = answer.map_err(io::Error::other)?.map_err(io::Error::other)?;
        loan.unseeded.note(&volumes);

        let (mut warnings, mut news) = (Vec::new(), Vec::new());
        for (target, project) in &claims {
            match volumes
                .iter()
                .find(|volume| volume.target == *target && volume.project.is_some())
            {
                Some(volume) => match warning(volume, self.link.name()) {
                    Some(text) => warnings.push(text),
                    None if !volume.is_empty => {
                        let own = cleaned.iter().filter(|(other, _)| *other == target);
                        news.extend(own.map(|(_, how)| not_cleaned(target.as_ref(), *how, self.link.name())));
                    }
                    None => {}
                },
                None => news.push(announcement(
                    target.as_ref(),
                    *project,
                    &volumes,
                    self.link.name(),
                )),
            }
        }
        self.update_records(&claims, &volumes)?;
        loan.set_owns_volumes(warnings.is_empty());

        let is_other = |volume: &Volume| claims.iter().all(|(target, _)| *target != volume.target);
        unused_volumes::examine(
            volumes.into_iter().filter(is_other).collect(),
            loan,
            &self.link,
            history,
        );
        Ok([warnings, news].concat())
    }

    /// Corrects the records of volumes that a project has since come to name, or whose mount point is not the recorded one.
    fn update_records(&self, claims: &[(OsString, Project)], volumes: &[Volume]) -> io::Result<()> {
        for (target, project) in claims {
            let is_outdated = |recorded: Project| recorded != *project && recorded.levels <= project.levels;
            let volume = volumes.iter().find(|volume| volume.target == *target);
            if volume.is_some_and(|volume| volume.project.is_some_and(is_outdated) && is_in_place(volume)) {
                let request = VolumeRequest::Adopt {
                    target: target.clone(),
                    project: *project,
                    former: None,
                };
                let answer = self.link.node().volumes(request);
                answer.map_err(io::Error::other)?.map_err(io::Error::other)?;
            }
        }
        Ok(())
    }
}

pub(super) fn claims_of(resources: &NodeResources) -> io::Result<Claims> {
    let volumes = resources
        .directories
        .iter()
        .filter(|directory| directory.source.is_none());
    volumes
        .map(|volume| Ok((volume.target.clone(), project_of(volume.target())?)))
        .collect()
}

fn not_cleaned(target: &Path, cleaning: Cleaning, node: &str) -> String {
    let done = match cleaning {
        Cleaning::Removed => "removed",
        Cleaning::Emptied => "emptied",
    };
    let (path, node) = (shell_word(target), shell_word(node.as_ref()));
    printable(&format!(
        "{path} has been {done} at home, but its volume on {node} still has files, which jobs use; \
         to empty it too, run `afield node volumes {node} --remove {path}`"
    ))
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
