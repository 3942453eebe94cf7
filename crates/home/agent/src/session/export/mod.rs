//! Home's files as the node sees them.

pub(crate) mod confinement;
pub(crate) mod mounts;
pub(crate) mod node_directories;
pub(crate) mod volume_projects;
