//! End-to-end tests of file-system layers and restrictions.

mod access;
mod restricted;
mod storage;
mod test_node;
