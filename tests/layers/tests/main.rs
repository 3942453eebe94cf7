//! End-to-end tests of file-system layers and restrictions.

mod access;
mod audit;
mod configuration;
mod leaks;
mod moves;
mod private_tmp;
mod restricted;
mod spread;
mod storage;
mod test_node;
mod transcript;
