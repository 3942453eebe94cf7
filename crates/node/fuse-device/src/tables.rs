//! Hash tables for what is looked up under the file client's lock.
//!
//! The hash is seeded, but weaker than the standard one. A guest or home that found collisions would slow only its own
//! session.

use foldhash::fast::RandomState;

pub type HashMap<K, V> = std::collections::HashMap<K, V, RandomState>;
pub type HashSet<T> = std::collections::HashSet<T, RandomState>;
