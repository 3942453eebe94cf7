//! Keys, admission, a lender's limits, and peers that misbehave (`docs/reference/security.md`).

mod agent_rights;
mod hostile_links;
mod lending;
mod secrets;
mod single_thread;
mod trust;
