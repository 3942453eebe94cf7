//! The session's guests.

pub(crate) mod channels;
pub(crate) mod deputy_table;
pub(crate) mod descriptors;
pub(crate) mod ending;
pub(crate) mod events;
pub(crate) mod life_cycle;
pub(crate) mod notices;
pub(crate) mod pending;
pub(crate) mod poller;
pub(crate) mod replies;
pub(crate) mod stops;
