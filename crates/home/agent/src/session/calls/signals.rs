//! Passes signals and readiness events from deputies to their guests.

use std::sync::Arc;
use std::time::Instant;

use afield_jobs::THAWING_SIGNALS;
use afield_life::home::MessageKind;
use afield_proto::messages::FromDeputy;

use super::Calls;
use crate::process::deputies::DeputyEntry;
use crate::process::lives::LifeEvent;
use crate::session::error::SessionError;
use crate::session::guests::events::Event;

impl Calls {
    /// Gives a signal or a readiness event to the guest's life cycle, which holds it back during a pause.
    pub(crate) fn pass_to_guest(
        &self,
        deputy: &Arc<DeputyEntry>,
        message: FromDeputy,
    ) -> Result<(), SessionError> {
        let kind = match &message {
            FromDeputy::Signal(info) => {
                let signal = info.first_chunk().map_or(0, |number| i32::from_ne_bytes(*number));
                if THAWING_SIGNALS.contains(&signal) {
                    deputy.copies().inspect(|copies| copies.interrupt());
                    deputy.status.lock().mobility.swap.is_interrupted = true;
                    self.guests.events().emit(Event::Interrupted(deputy.pid))?;
                }
                if signal == libc::SIGTERM {
                    deputy.status.lock().sent.terminated = Some(Instant::now());
                }
                match signal {
                    libc::SIGCONT => MessageKind::Continue,
                    _ => MessageKind::Signal,
                }
            }
            _ => MessageKind::Readiness,
        };

        let due = self
            .guests
            .life_cycle()
            .handle(deputy, LifeEvent::Message(kind, message))?;
        self.deliver(deputy, due.messages)
    }

    /// Passes on the messages that a guest's life cycle has released.
    pub(crate) fn deliver(
        &self,
        deputy: &Arc<DeputyEntry>,
        messages: Vec<FromDeputy>,
    ) -> Result<(), SessionError> {
        messages.into_iter().try_for_each(|message| match message {
            FromDeputy::Signal(info) => self.forward_signal(deputy, info),
            FromDeputy::Ready {
                handle,
                events,
                sequence,
            } => Ok(self.link.node().ready(deputy.pid, handle, events, sequence)?),
            _ => Ok(()),
        })
    }
}
