//! Moves a guest home before SQLite gives up on a database that changes faster than the guest can read its index.

use std::sync::Arc;

use afield_linux::Pid;

use super::{Migrator, MoveError, RetryPolicy, ReturnReason};
use crate::session::Session;
use crate::session::link::NodeLink;
use crate::session::peers::Located;
use crate::threads::small_thread;

/// Starts the move of guest `pid`, or tells the user why its queries may fail. `index` is the inode of the WAL index.
pub(crate) fn rescue(migrator: &Arc<Migrator>, session: &Arc<Session>, pid: Pid, index: u64) {
    let Some(guest) = session.guests.deputy(pid) else {
        return;
    };

    let (migrator, session) = (Arc::clone(migrator), Arc::clone(session));
    let work = move || {
        let path = session.export.files().tree.shown_path(index, None);
        let why = if session.export.view().is_restricted() {
            MoveError::RestrictedSource.to_string()
        } else if session.link.embedded_pid().is_some() {
            "it is on the embedded node".to_owned()
        } else if guest.stays() {
            "it has to stay".to_owned()
        } else {
            match migrator.bring_home(pid, ReturnReason::BusyDatabase, RetryPolicy::for_one()) {
                Ok(_) => return announce(&migrator, &session.link, pid),
                Err(why) => why.to_string(),
            }
        };

        let text = format!(
            "{path:?} changes faster than process {pid} can read it, so SQLite may fail with \"locking protocol\"; \
             the process cannot move home ({why}): run it where the database's writers run"
        );
        session
            .guests
            .end_on_error(session.guests.notices().notice_once(pid, text));
    };
    if let Err(error) = small_thread("starved reader").spawn(work) {
        tracing::warn!(%pid, "it cannot move to its database: {error}");
    }
}

/// Tells the user of a move that has ended on the embedded node. Any other move home announces itself.
fn announce(migrator: &Migrator, source: &NodeLink, pid: Pid) {
    if let Some(Located { session, .. }) = migrator.sessions.find_guest(pid) {
        let why = ReturnReason::BusyDatabase.text();
        let text = format!(
            "process {pid} has moved from {} to {}{why}",
            source.name(),
            session.link.name()
        );
        session
            .guests
            .end_on_error(session.guests.notices().notice_once(pid, text));
    }
}
