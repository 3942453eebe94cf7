//! Locks, mailboxes and names across machines (`docs/reference/coordination.md`).

mod mail_sockets;
mod primitives;
