//! Tells a starting job which of its volumes are new, or were made for another directory.
//!
//! A session's volumes are mounted again once a directory above one has been replaced, so only the first job after that
//! waits for the node.
//!
//! A volume records the inode number and birth time of the directory above it. Without birth times, as on
//! NFS, a new directory with the old inode number goes unnoticed. `--adopt --from` needs the new volume to be
//! empty or removed.

use std::io;
use std::path::Path;

use afield_link::resources::{Project, Volume, VolumeRequest};
use afield_link::wire::presentable;
use afield_text::{printable, shell_word};
use afield_view::volumes::{is_orphaned, project_of, warning};

use super::Export;

impl Export {
    pub(crate) fn volume_notices(&self) -> Vec<String> {
        self.claim_volumes().unwrap_or_else(|error| {
            let why = presentable(&error.to_string());
            vec![format!(
                "cannot tell for which directory the volumes on {} were made: {why}",
                self.link.name()
            )]
        })
    }

    fn claim_volumes(&self) -> io::Result<Vec<String>> {
        let (loan, resources) = (self.confinement.loan(), self.resources());
        let claims = resources
            .directories
            .iter()
            .filter(|directory| directory.source.is_none())
            .map(|volume| Ok((volume.target.clone(), project_of(volume.target())?)))
            .collect::<io::Result<Vec<_>>>()?;
        if claims.is_empty() || loan.owns_volumes() {
            return Ok(Vec::new());
        }

        let answer = self.link.node().volumes(VolumeRequest::Claim(claims.clone()));
        let volumes = answer.map_err(io::Error::other)?.map_err(io::Error::other)?;

        let (mut warnings, mut news) = (Vec::new(), Vec::new());
        for (target, project) in &claims {
            match volumes
                .iter()
                .find(|volume| volume.target == *target && volume.project.is_some())
            {
                Some(volume) => warnings.extend(warning(volume, self.link.name())),
                None => news.push(announcement(
                    target.as_ref(),
                    *project,
                    &volumes,
                    self.link.name(),
                )),
            }
        }
        loan.set_owns_volumes(warnings.is_empty());
        Ok([warnings, news].concat())
    }
}

/// Announces a new volume, and names the one among `others` that the project had before it was renamed.
fn announcement(target: &Path, project: Project, others: &[Volume], node: &str) -> String {
    let former = others.iter().find(|other| {
        other.project == Some(project)
            && Path::new(&other.target).file_name() == target.file_name()
            && is_orphaned(other)
    });

    let (path, node) = (shell_word(target), shell_word(node.as_ref()));
    let mut text = format!("volume {path} is new on {node}");
    if let Some(former) = former {
        text += &format!(
            "; to use the one from before this directory was renamed, run `afield node volumes {node} --adopt {path} --from {}`",
            presentable(&shell_word(former.target.as_ref()))
        );
    }
    printable(&text)
}
