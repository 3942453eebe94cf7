//! Chooses which nodes to ask for their load.
//!
//! Each round asks a small random subset, so the cost does not grow with the number of nodes. With many nodes
//! the reports are older instead, and the planner trusts a report less as it ages.

use std::time::Duration;

/// Maximum number of nodes that home asks for their load in one polling interval.
const QUERIES_MAX: usize = 16;

/// Minimum time after a node's load report before home asks that node for a new one.
const REPORT_AGE_MIN: Duration = Duration::from_secs(1);

/// Initial back-off for an unreachable node. Doubles with each failure.
const RETRY: Duration = Duration::from_secs(1);

/// Maximum back-off for an unreachable node.
const RETRY_MAX: Duration = Duration::from_mins(1);

#[derive(Debug, Clone, Default)]
struct Node {
    /// The earliest time at which home may next ask this node for its load. `Duration::MAX` while home is
    /// waiting for the node's answer.
    due: Duration,
    failures: u32,
    failed_at: Duration,
}

/// Schedules load queries to nodes, which are numbered from zero.
#[derive(Debug)]
pub struct Sampler {
    nodes: Vec<Node>,
    random: fastrand::Rng,
}

impl Sampler {
    /// How often to call [`round`](Self::round), which selects the nodes for the next load queries.
    pub const INTERVAL: Duration = Duration::from_millis(100);

    pub fn new(nodes: usize, seed: u64) -> Self {
        Self {
            nodes: vec![Node::default(); nodes],
            random: fastrand::Rng::with_seed(seed),
        }
    }

    /// Returns the nodes to ask for their load now, preferring those never asked. A node is not returned
    /// again until [`answered`](Self::answered) or [`failed`](Self::failed) has been called for it.
    pub fn round(&mut self, now: Duration) -> Vec<usize> {
        let has_new = self.nodes.iter().any(|node| node.due.is_zero());
        let limit = if has_new { Duration::ZERO } else { now };
        let mut due: Vec<usize> = (0..self.nodes.len())
            .filter(|&node| self.nodes[node].due <= limit)
            .collect();
        // With a uniform choice, some reports would get many times older than the average.
        let candidates = QUERIES_MAX.max(self.nodes.len() / 8);
        if !has_new && due.len() > candidates {
            due.select_nth_unstable_by_key(candidates, |&node| self.nodes[node].due);
            due.truncate(candidates);
        }
        // A partial Fisher-Yates shuffle.
        for place in 0..due.len().min(QUERIES_MAX) {
            let other = place + self.random.usize(..due.len() - place);
            due.swap(place, other);
            self.nodes[due[place]].due = Duration::MAX;
        }
        due.truncate(QUERIES_MAX);
        due
    }

    /// Records that a node has reported its load.
    pub fn answered(&mut self, node: usize, now: Duration) {
        self.nodes[node].due = now + REPORT_AGE_MIN;
    }

    /// Records that a node could not be reached, or has closed its connection.
    pub fn failed(&mut self, node: usize, now: Duration) {
        let node = &mut self.nodes[node];
        // An answer does not reset the back-off, because a faulty node may answer and then fail every time.
        if now > node.failed_at + 2 * RETRY_MAX {
            node.failures = 0;
        }
        node.due = now + RETRY.saturating_mul(1 << node.failures.min(6)).min(RETRY_MAX);
        (node.failures, node.failed_at) = (node.failures + 1, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_is_asked_once_before_any_is_asked_again() {
        let (mut sampler, mut asked) = (Sampler::new(100 * QUERIES_MAX, 1), Vec::new());
        for now in (0..100).map(|round| Sampler::INTERVAL * round) {
            for node in sampler.round(now) {
                sampler.answered(node, now);
                asked.push(node);
            }
        }
        assert!(!asked.is_sorted());
        asked.sort_unstable();
        assert!(asked.into_iter().eq(0..100 * QUERIES_MAX));
    }

    #[test]
    fn no_report_gets_much_older_than_one_cycle() {
        let mut sampler = Sampler::new(100 * QUERIES_MAX, 1);
        let mut last_round = vec![0; 100 * QUERIES_MAX];
        for round in 0..1000 {
            let now = Sampler::INTERVAL * round;
            for node in sampler.round(now) {
                sampler.answered(node, now);
                last_round[node] = round;
            }
        }
        assert!(last_round.iter().all(|&round| round > 700));
    }

    #[test]
    fn failing_nodes_are_asked_less_often() {
        let (mut sampler, mut times) = (Sampler::new(1, 1), Vec::new());
        for now in (0..200).map(Duration::from_secs) {
            if sampler.round(now) == [0] {
                assert_eq!(sampler.round(now), []);
                sampler.failed(0, now);
                times.push(now.as_secs());
            }
        }
        assert_eq!(times, [0, 1, 3, 7, 15, 31, 63, 123, 183]);
    }
}
