//! Statistics for `afield explain`, `afield top` and `afield bench rpc`.

pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod file_trips;
pub(crate) mod measure;
