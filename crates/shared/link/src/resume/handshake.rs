//! The state machine for one side of the handshake between home and a node. Send the output of
//! [`Handshake::begin`], then feed in messages of [`Handshake::next_message_bytes`] bytes until there is an
//! outcome. No byte after the last message is consumed.

use std::time::Duration;

use zerocopy::{FromBytes, IntoBytes};

use super::proof::{Begin, Begun, Challenge, ConnectionParameters, Nonce, Proof, Resume, Secret};
use super::{Limits, ProtocolError};
use crate::preamble::SessionId;

/// One side's state in the handshake between home and a node.
#[derive(Debug)]
pub struct Handshake {
    limits: Limits,
    side: Side,
}

#[derive(Debug)]
enum Side {
    HomeNew,
    HomeResumes {
        resume: Resume,
        secret: Secret,
    },
    NodeNew {
        session: SessionId,
        secret: Secret,
    },
    NodeResumes {
        nonce: Nonce,
        secret: Secret,
        transcript: Option<(Resume, Challenge)>,
    },
}

/// The result of processing one handshake message.
#[derive(Debug, Default)]
pub struct Step {
    /// The bytes to send to the peer.
    pub output: Vec<u8>,
    /// The handshake's outcome, if this was the last step.
    pub outcome: Option<Outcome>,
}

/// The result of a completed handshake between home and a node.
#[derive(Debug, Clone, Copy)]
pub struct Outcome {
    /// The connection parameters to pass to [`Core::up`](super::Core::up).
    pub agreed: ConnectionParameters,
    /// The id and secret that the node issued for its new session with home. Set only at home.
    pub new_session: Option<(SessionId, Secret)>,
    /// How long home asks the node to wait for a reconnection. Set only on the node, by the first
    /// connection's handshake.
    pub grace: Option<Duration>,
}

impl Handshake {
    /// Starts home's side of the handshake for a new session with a node.
    pub fn home_new(limits: Limits) -> Self {
        Self {
            limits,
            side: Side::HomeNew,
        }
    }

    /// Starts home's side of the handshake for reconnecting to a node. `received` is the number of frame
    /// fragments that home has received so far.
    ///
    /// Each attempt must use a higher `epoch` than the last, starting at
    /// [`ConnectionParameters::EPOCH_FIRST`] + 1.
    pub fn home_resumes(limits: Limits, secret: Secret, epoch: u64, received: u64, nonce: Nonce) -> Self {
        let resume = Resume::new(&limits, epoch, received, nonce);
        Self {
            limits,
            side: Side::HomeResumes { resume, secret },
        }
    }

    /// Starts the node's side of the handshake for a new session with home.
    pub fn node_new(limits: Limits, session: SessionId, secret: Secret) -> Self {
        Self {
            limits,
            side: Side::NodeNew { session, secret },
        }
    }

    /// Starts the node's side of the handshake with a home that is reconnecting.
    pub fn node_resumes(limits: Limits, secret: Secret, nonce: Nonce) -> Self {
        Self {
            limits,
            side: Side::NodeResumes {
                nonce,
                secret,
                transcript: None,
            },
        }
    }

    /// Returns the handshake's first message, which home sends. Returns no bytes on the node.
    pub fn begin(&self) -> Vec<u8> {
        match &self.side {
            Side::HomeNew => Begin::new(&self.limits).as_bytes().to_vec(),
            Side::HomeResumes { resume, .. } => resume.as_bytes().to_vec(),
            Side::NodeNew { .. } | Side::NodeResumes { .. } => Vec::new(),
        }
    }

    /// Returns the size of the next message expected from the peer.
    pub fn next_message_bytes(&self) -> usize {
        match &self.side {
            Side::HomeNew => size_of::<Begun>(),
            Side::HomeResumes { .. } => size_of::<Challenge>(),
            Side::NodeNew { .. } => size_of::<Begin>(),
            Side::NodeResumes { transcript: None, .. } => size_of::<Resume>(),
            Side::NodeResumes {
                transcript: Some(_), ..
            } => size_of::<Proof>(),
        }
    }

    /// Processes the peer's next handshake message, whose length must be
    /// [`next_message_bytes`](Self::next_message_bytes). `received` is the number of frame fragments received
    /// from the peer so far.
    pub fn handle_message(&mut self, message: &[u8], received: u64) -> Result<Step, ProtocolError> {
        let done = |say: &[u8], agreed| Step {
            output: say.to_vec(),
            outcome: Some(Outcome {
                agreed,
                new_session: None,
                grace: None,
            }),
        };
        match &mut self.side {
            Side::HomeNew => {
                let session = read::<Begun>(message)?.accept()?;
                let mut step = done(&[], session.agreed);
                if let Some(outcome) = &mut step.outcome {
                    outcome.new_session = Some((session.id, session.secret));
                }
                Ok(step)
            }
            Side::HomeResumes { resume, secret } => {
                let (proof, agreed) = resume.prove(&read(message)?, secret)?;
                Ok(done(proof.as_bytes(), agreed))
            }
            Side::NodeNew { session, secret } => {
                let (agreed, grace) = read::<Begin>(message)?.accept()?;
                let begun = Begun::new(&self.limits, *session, *secret);
                let mut step = done(begun.as_bytes(), agreed);
                if let Some(outcome) = &mut step.outcome {
                    outcome.grace = Some(grace);
                }
                Ok(step)
            }
            Side::NodeResumes {
                nonce,
                secret,
                transcript: incoming,
            } => match incoming {
                None => {
                    let resume: Resume = read(message)?;
                    let challenge = resume.challenge(&self.limits, received, *nonce, secret)?;
                    *incoming = Some((resume, challenge));
                    Ok(Step {
                        output: challenge.as_bytes().to_vec(),
                        outcome: None,
                    })
                }
                Some((resume, challenge)) => {
                    let agreed = resume.accept(challenge, &read(message)?, secret)?;
                    Ok(done(&[], agreed))
                }
            },
        }
    }
}

fn read<T: FromBytes>(message: &[u8]) -> Result<T, ProtocolError> {
    T::read_from_bytes(message).map_err(|_| ProtocolError::Handshake)
}
