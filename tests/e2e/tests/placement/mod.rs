//! Spread jobs, and where afield runs their programs (`docs/reference/placement.md`).

mod compilers;
mod drain;
mod hints;
mod pools;
mod scale;
mod spread;
mod spread_safely;
mod waiting;
mod workers;
