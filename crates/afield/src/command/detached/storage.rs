//! The storage of detached jobs on a node, for `afield storage`, `node clear` and `node remove`.

use afield_proto::place::NamedNode;
use afield_snapshot::calls::{Measure, Usage};
use afield_submissions::client::Patience;
use afield_text::counted;

use crate::config::Settings;
use crate::detached::{self, Listed};
use crate::failure::Failure;

pub fn measure(settings: &Settings, node: &NamedNode) -> Result<Usage, Failure> {
    let Some(node) = detached::records_of(settings, node) else {
        return Ok(Usage::default());
    };
    Ok(detached::client(settings, &node, Patience::Normal).call(Measure { clears: false })?)
}

/// Deletes the files from home that no job needs, and the output of the jobs that are done with. Returns the bytes freed.
pub fn clear(settings: &Settings, node: &NamedNode) -> Result<u64, Failure> {
    let Some(node) = detached::records_of(settings, node) else {
        return Ok(0);
    };
    node.forget_uses()?;
    let client = detached::client(settings, &node, Patience::Normal);
    let [before, after] =
        [false, true].map(|clears| client.call(Measure { clears }).map(|it| it.blobs + it.layers));
    client.status()?;
    Ok(before?.saturating_sub(after?))
}

/// Fails if one of the `nodes` has a job's only copy of something.
pub fn check_removal(settings: &Settings, nodes: &[NamedNode]) -> Result<(), Failure> {
    for node in nodes.iter().filter_map(|it| detached::records_of(settings, it)) {
        let mut jobs = detached::list(settings, Some(Patience::Brief(detached::LISTING_TIME_MAX)))?;
        jobs.retain(|it| it.node.url == node.url && it.snapshot.has_layer);
        if let Some(word) = jobs.last().map(Listed::word) {
            bail!(
                "node {} still has {} with files: get the results with `afield attach {word}`, and delete the rest with \
                 `afield changes --job {word} --discard`, to which you add --force if the node is gone",
                node.name,
                counted(jobs.len(), "detached job", "detached jobs")
            );
        }
    }
    Ok(())
}

/// Ends the contacts of `nodes`, and with `forgets` deletes their records.
pub fn disconnect(settings: &Settings, nodes: &[NamedNode], forgets: bool) -> Result<(), Failure> {
    for node in nodes.iter().filter_map(|it| detached::records_of(settings, it)) {
        detached::client(settings, &node, Patience::Normal).stop()?;
        if forgets {
            node.remove()?;
        }
    }
    Ok(())
}
