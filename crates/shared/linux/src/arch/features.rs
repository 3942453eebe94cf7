//! Sets of CPU features.

use std::fmt;
use std::ops::{BitAnd, BitOr, Sub};

use serde::{Deserialize, Serialize};

use super::cpu::known_features;

/// A set of CPU features.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Features(pub(super) u128);

impl Features {
    /// The features whose name satisfies `predicate`.
    pub fn matching(predicate: impl Fn(&str) -> bool) -> Self {
        let selected = known_features().filter(|(_, name)| predicate(name));
        Self(selected.fold(0, |bits, (bit, _)| bits | 1 << bit))
    }

    /// The features with these names. Unknown names are ignored.
    pub fn named(names: &[&str]) -> Self {
        Self::matching(|name| names.contains(&name))
    }

    /// The features' names, as in `/proc/cpuinfo`.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        known_features().filter_map(move |(bit, name)| (self.0 & 1 << bit != 0).then_some(name))
    }

    /// Whether the set contains the named feature.
    pub fn has(self, name: &str) -> bool {
        self.names().any(|other| other == name)
    }

    /// Whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }
}

impl Sub for Features {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

impl BitOr for Features {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for Features {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl fmt::Display for Features {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.names().collect::<Vec<_>>().join(", "))
    }
}
