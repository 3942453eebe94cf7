//! Chooses which nodes the job queue asks for their load in each scheduling pass.
//!
//! A job starts on a node only after a fresh load report. While jobs are waiting, nearly all nodes are busy,
//! and polling all of them would not scale. Each pass therefore polls only a sample of the busy nodes.

use std::collections::HashMap;
use std::time::Instant;

use afield_proto::place::{NamedNode, Place};

/// Maximum number of busy nodes asked for their load in one scheduling pass. A node counts as busy if its
/// last report showed no free CPU.
const SAMPLE_MAX: usize = 16;

/// The nodes that could take no further job when they were last asked.
#[derive(Default)]
pub(super) struct FullNodes {
    /// The nodes whose last load report showed no free CPU. Each value holds the time of that report, and how
    /// many of the queue's jobs were then running on the node.
    nodes: HashMap<Place, (Instant, usize)>,
}

impl FullNodes {
    pub(super) fn insert(&mut self, place: Place, running: usize) {
        self.nodes.insert(place, (Instant::now(), running));
    }

    /// Chooses which of the `wanted` nodes to ask for their load. Every node that may have a free CPU is
    /// chosen. Of the busy nodes, only the `SAMPLE_MAX` with the oldest load reports are chosen.
    ///
    /// `running` returns the number of jobs that the job queue is running on a node. A node counts as busy
    /// only if that number is known and has not changed since the node's last load report.
    pub(super) fn select(
        &mut self,
        wanted: &HashMap<Place, String>,
        running: impl Fn(&Place) -> Option<usize>,
    ) -> Vec<NamedNode> {
        self.nodes
            .retain(|place, (_, before)| wanted.contains_key(place) && running(place) == Some(*before));
        let mut by_age: Vec<_> = self.nodes.drain().collect();
        by_age.sort_by_key(|(_, (answered, _))| *answered);
        self.nodes.extend(by_age.into_iter().skip(SAMPLE_MAX));
        let due = wanted
            .iter()
            .filter(|(place, _)| !self.nodes.contains_key(*place));
        due.map(|(place, name)| NamedNode {
            place: place.clone(),
            name: name.clone(),
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn full_nodes_are_asked_in_turn_or_when_a_job_ends() {
        let wanted: HashMap<_, _> = (0..10 * SAMPLE_MAX)
            .map(|number| (Place::Ssh(number.to_string(), String::new()), String::new()))
            .collect();
        let mut full = FullNodes::default();
        let mut round = |freed: Option<&Place>| -> Vec<Place> {
            let asked = full.select(&wanted, |place| Some(usize::from(Some(place) != freed)));
            asked
                .iter()
                .for_each(|NamedNode { place, .. }| full.insert(place.clone(), 1));
            asked.into_iter().map(|NamedNode { place, .. }| place).collect()
        };
        assert_eq!(round(None).len(), wanted.len());
        let asked: Vec<Place> = (0..10).flat_map(|_| round(None)).collect();
        assert_eq!(asked.len(), wanted.len());
        assert_eq!(asked.iter().collect::<HashSet<_>>().len(), wanted.len());
        assert!(round(asked.last()).contains(asked.last().unwrap()));
    }
}
