//! Spread jobs, and where afield runs their programs (`docs/reference/placement.md`).

mod compilers;
pub mod drain;
mod pools;
mod scale;
mod spread;
pub mod spread_safely;
mod waiting;
mod workers;
