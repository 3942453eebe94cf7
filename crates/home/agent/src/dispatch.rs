//! Runs each session's event loop, and passes its events to migration, placement and recovery.

use std::sync::Arc;

use afield_home_sys::thread::spawn;
use afield_jobs::Freezer;
use afield_sync::mpsc::{self, Receiver};

use crate::connect::{MainRequest, OpenedSession};
use crate::migration::{Migrator, cpu, home_calls, pressure, starved_readers, vacate};
use crate::placement::{rendezvous, renewal, successor};
use crate::recovery;
use crate::session::guests::events::Event;
use crate::session::{Session, SessionError};

/// Starts a thread for each session that is opened.
pub(crate) fn serve(migrator: &Arc<Migrator>, freezer: &Arc<Freezer>, opened: Receiver<OpenedSession>) {
    for new in opened {
        // The event loop is handed over afterwards, because a failed `spawn` would drop it.
        let (sender, receiver) = mpsc::sync_channel(1);
        let shared = (Arc::clone(migrator), Arc::clone(freezer));
        let started = spawn("event loop", move || {
            receiver.iter().for_each(|new| run(&shared.0, &shared.1, new))
        });
        new.events.session.guests.end_on_error(started);

        // Without a thread the session has ended, and only has to dismiss its deputies.
        if let Err(unsent) = sender.send(new) {
            run(migrator, freezer, unsent.0);
        }
    }
}

fn run(migrator: &Arc<Migrator>, freezer: &Arc<Freezer>, OpenedSession { place, mut events }: OpenedSession) {
    renewal::schedule(migrator, &place, &events.session);
    while let Some(event) = events.next() {
        if let Event::Drains(_) = event {
            successor::begin(migrator, freezer, &place, &events.session);
        }
        events
            .session
            .guests
            .end_on_error(handle(migrator, &events.session, event));
    }

    tracing::info!(node = events.session.link.name(), "session is over");
    migrator
        .connections
        .tell_main_thread(MainRequest::SessionOver(events.session.link.embedded_pid()));
}

fn handle(migrator: &Arc<Migrator>, session: &Arc<Session>, event: Event) -> Result<(), SessionError> {
    match event {
        Event::NeedsHome(call) => home_calls::call_home(migrator, session, call)?,
        Event::StartsSharing(supervisor, call) => {
            rendezvous::share_at_home(migrator, session, &supervisor, call)?
        }
        Event::Shares(sharing) => crate::migration::mappings::share(migrator, session, sharing)?,
        Event::NeedsCpu(pid, need) => cpu::needs_cpu(migrator, session, pid, need)?,
        Event::Crashes { pid, core } => home_calls::handle_crash(migrator, session, pid, core)?,
        Event::Starves(pid, index) => starved_readers::rescue(migrator, session, pid, index),
        Event::Interrupted(pid) => migrator.frozen.interrupt(pid),
        Event::Evicts { pid, bytes, answer } => pressure::evict(migrator, session, pid, bytes, answer),
        Event::Drains(answer) => vacate::begin(migrator, session, answer),
        Event::Silent(silence) => recovery::node_is_silent(migrator, session, silence)?,
        Event::Ended { is_stopped } => {
            recovery::session_ended(session, is_stopped);
            migrator.lose_workers(session.link.name(), &session.guests.all_deputies());
        }
    }
    Ok(())
}
