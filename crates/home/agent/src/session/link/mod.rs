//! The link to the node.

pub(crate) mod load_cache;
pub(crate) mod memory;
pub(crate) mod page_size;
pub(crate) mod sent_pages;
pub(crate) mod wall_clock;
