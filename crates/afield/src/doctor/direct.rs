//! Finds the shared file systems that home and a node both mount, which the node could read directly.

use std::path::{Path, PathBuf};

use afield_linux::proc::mountinfo;
use serde::{Deserialize, Serialize};

use super::{Need, Report};

/// A mount of a shared file system, without what differs between its clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedMount {
    point: String,
    r#type: String,
    source: String,
    root: String,
}

/// Lists this machine's shared file systems, except those at paths that an option cannot name.
pub fn shared_mounts() -> Vec<SharedMount> {
    let list =
        std::fs::read("/proc/self/mountinfo").inspect_err(|error| tracing::warn!("mountinfo: {error}"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-+@".contains(byte);
    let is_kernel = |mount: &mountinfo::Mount<'_>| ["fusectl", "nfsd", "fuse.lxcfs"].contains(&mount.kind);

    mountinfo::parse(&list.unwrap_or_default())
        .filter(|mount| mount.may_hang() && !is_kernel(mount) && mount.point.iter().all(is_plain))
        .map(|mount| SharedMount {
            point: text(&mount.point),
            r#type: mount.kind.to_owned(),
            source: text(&mount.source),
            root: text(&mount.root),
        })
        .collect()
}

impl Report {
    /// Says whether the node `name` reads the file systems that it has in common with home. It is `granted` those below
    /// these directories.
    pub fn check_direct_access(&mut self, name: &str, granted: &[PathBuf]) {
        let mut common = shared_mounts();
        common.retain(|mount| self.shared_mounts.contains(mount));
        if common.is_empty() {
            return;
        }

        // The user may have chosen a part of it.
        let is_used =
            |point: &Path| (granted.iter()).any(|path| path.starts_with(point) || point.starts_with(path));
        let points = common.iter().map(|mount| mount.point.as_str());
        let (used, unused): (Vec<&str>, Vec<&str>) = points.partition(|point| is_used(point.as_ref()));

        // `node set` replaces all of an option's values.
        let wanted = granted
            .iter()
            .map(PathBuf::as_path)
            .chain(unused.iter().map(Path::new));
        let options: String = wanted.map(|path| format!(" direct={}", path.display())).collect();
        let result = match unused.is_empty() {
            true => Ok(used.join(", ")),
            false => Err(format!(
                "the node also mounts {}, but gets the data from home instead of reading it directly",
                unused.join(", ")
            )),
        };
        let remedy = format!("afield node set {name}{options}");
        self.record(Need::Optional, "direct access", result, &remedy);
    }
}
