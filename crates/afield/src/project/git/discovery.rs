//! Lets git find the repository above a directory of the node.
//!
//! git's search ends where the device number changes, as it does at the top of a volume. `GIT_DISCOVERY_ACROSS_FILESYSTEM` lifts
//! that limit for all mount points, so `GIT_CEILING_DIRECTORIES` restores it for those of home that have a repository above them.
//! Usually there is none. A job gets neither variable unless git would find a repository from one of its directories at home.
//!
//! A ceiling cannot express a mount point exactly, because git does not enter a ceiling, but does leave one in which it starts:
//!
//! | mount point | ceiling | difference from home |
//! |---|---|---|
//! | above the project's repository | its parent | git misses the outer repository from the mount point's siblings too. |
//! | any other | itself | From the mount point itself, though not from below it, git finds the repository above. |

use std::collections::{BTreeSet, HashMap};
use std::env;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_link::resources::NodeResources;
use afield_linux::proc::mountinfo;

use crate::failure::error_text;
use crate::sys::process::set_variable;
use afield_git::repository::{
    ACROSS_VARIABLE, CEILINGS_VARIABLE, GitVariables, is_boundary, is_top, top_above,
};

/// Sets the variables for a job. The user's choice of the first stays, and so do the user's ceilings.
pub fn cross_mount_points(resources: &NodeResources) {
    if env::var_os(ACROSS_VARIABLE).is_some() {
        return;
    }
    let (directories, variables) = (resources.directories.iter(), GitVariables::of_process());
    let tops: Vec<&Path> = directories
        .filter_map(|it| top_above(it.target(), &variables))
        .collect();
    if tops.is_empty() {
        return;
    }

    match ceilings(&tops).and_then(|ceilings| add_ceilings(&ceilings)) {
        Ok(()) => set_variable(ACROSS_VARIABLE, "1"),
        Err(error) => afield_proto::print_notice(format!(
            "git will not find its repository from within the node's directories: {}; set {ACROSS_VARIABLE}=1 to let it cross all mount points",
            error_text(&error)
        )),
    }
}

fn add_ceilings(ceilings: &BTreeSet<PathBuf>) -> io::Result<()> {
    if ceilings.is_empty() {
        return Ok(());
    }

    // The empty entry spares git from resolving the rest.
    let mut list = env::var_os(CEILINGS_VARIABLE).map_or_else(Default::default, |mut own| {
        own.push(":");
        own
    });
    list.push(":");
    let joined = env::join_paths(ceilings);
    list.push(joined.map_err(|_| io::Error::other("the path of a mount point has a colon"))?);
    set_variable(CEILINGS_VARIABLE, list);
    Ok(())
}

/// Returns the ceilings that stand in for home's mount points. None keeps git from one of `tops`.
fn ceilings(tops: &[&Path]) -> io::Result<BTreeSet<PathBuf>> {
    let table = std::fs::read(mountinfo::MOUNTS)?;
    let mounts: Vec<_> = mountinfo::parse(&table).collect();
    let points = mounts
        .iter()
        .map(|mount| Path::new(OsStr::from_bytes(&mount.point)));

    // A lookup in an automounter's directory would make it search for a server.
    let mut has_repository: HashMap<&Path, bool> = HashMap::new();
    for (point, mount) in points.clone().zip(&mounts) {
        match mount.kind {
            "autofs" => has_repository.insert(point, false),
            _ => has_repository.remove(point),
        };
    }

    // Subvolumes have their own device numbers without being mounts.
    let mut ceilings = BTreeSet::new();
    for point in points.chain(tops.iter().flat_map(|top| top.ancestors())) {
        let mut above = point.ancestors().skip(1);
        let Some(outer) = above.find(|it| *has_repository.entry(it).or_insert_with(|| is_top(it))) else {
            continue;
        };

        // Only now is the mount itself examined, whose server may not answer.
        if has_repository
            .get(point)
            .copied()
            .unwrap_or_else(|| is_top(point))
            || !is_boundary(point)
        {
            continue;
        }
        let is_above_project = tops.iter().any(|top| top.starts_with(point)) && !tops.contains(&outer);
        ceilings.insert(
            point
                .parent()
                .filter(|_| is_above_project)
                .unwrap_or(point)
                .to_owned(),
        );
    }
    Ok(ceilings)
}
