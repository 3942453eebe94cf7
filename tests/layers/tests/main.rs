//! End-to-end tests of file-system layers and restrictions.

mod access;
mod restricted;
mod scratch;
mod test_node;
