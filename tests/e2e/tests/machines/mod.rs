//! Setting up homes and nodes, and a node's own devices, directories and network (`docs/reference/nodes.md`).

mod bootstrap;
mod clusters;
mod deletion;
mod detached;
mod devices;
mod downloads;
mod homes;
mod node_costs;
mod node_directories;
mod node_network;
mod saved_nodes;
mod storage;
mod volume_cleans;
mod volume_copies;
mod ways;
