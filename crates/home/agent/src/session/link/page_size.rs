//! Compares a node's page size with those of other machines.
//!
//! A process lays its memory out for the page size with which it starts, so it cannot move between the two.

use afield_linux::arch::page_bytes;

use super::NodeLink;

impl NodeLink {
    pub(crate) fn page_bytes(&self) -> u64 {
        self.welcome.platform.page_bytes
    }

    pub(crate) fn has_other_page_size(&self) -> bool {
        self.page_bytes() != page_bytes()
    }

    /// Returns why no process can move between this node and `other`, or home and its checkpoints if that is `None`.
    pub(crate) fn page_obstacle(&self, other: Option<&Self>) -> Option<String> {
        let bytes = other.map_or_else(page_bytes, Self::page_bytes);
        (bytes != self.page_bytes()).then(|| {
            let other = other.map_or_else(|| "home".to_owned(), |other| format!("node {}", other.name));
            format!(
                "the page size is {}K on node {}, but {other} has {}K; use machines with the same page size",
                self.page_bytes() >> 10,
                self.name,
                bytes >> 10
            )
        })
    }
}
