//! Mailboxes: named message queues.

use std::time::Duration;

use crate::{Error, Hub, LineWriter, Reply, seconds, unexpected};

/// Selects which acknowledgement a sender waits for after sending to a mailbox (message queue).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Delivery {
    /// The sender waits for no acknowledgement, so the message may be lost.
    Unacknowledged,
    /// The sender waits until its message has been stored in the destination queue.
    #[default]
    Kept,
    /// The sender waits until the message has reached a receiver.
    Received,
}

/// Options for sending a message.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SendOptions {
    /// The acknowledgement that the sender waits for.
    pub delivery: Delivery,
    /// Whether to deliver only to a waiting receiver, without queueing the message.
    pub direct: bool,
    /// Timeout for the send or call. `None` waits forever.
    pub wait: Option<Duration>,
}

/// A handle for sending to and receiving from a mailbox (message queue).
#[derive(Debug)]
pub struct Mailbox {
    hub: Hub,
    name: String,
    /// The id of the last message received from this queue, or `None` once that message is acknowledged.
    held: Option<u64>,
}

/// A message received from a mailbox (a named message queue).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The message payload.
    pub body: Vec<u8>,
    /// The sender's pid.
    pub from: u32,
    /// Whether the sender is waiting for a [reply](Mailbox::answer).
    pub is_call: bool,
    /// Whether this is a redelivery, after another receiver exited without acknowledging the message.
    pub is_repeated: bool,
}

impl Hub {
    /// Turns this connection into a handle for the mailbox (message queue) `name`. The queue is created on
    /// first use.
    pub fn mailbox(self, name: &str) -> Mailbox {
        Mailbox {
            hub: self,
            name: name.to_owned(),
            held: None,
        }
    }
}

impl Mailbox {
    /// Sends a message, which stays queued until it is received.
    pub fn send(&mut self, body: &[u8]) -> Result<(), Error> {
        self.send_with(body, &SendOptions::default())
    }

    /// Sends several messages, pipelining the requests. Pass at most a few hundred at a time.
    pub fn send_all<'a>(&mut self, bodies: impl Iterator<Item = &'a [u8]>) -> Result<(), Error> {
        let line = self.request("send", &SendOptions::default()).finish();
        let mut count = 0;
        for body in bodies {
            self.hub.send(&line, body)?;
            count += 1;
        }
        for _ in 0..count {
            let reply = self.hub.receive()?;
            if reply.line().verb() != "sent" {
                return Err(failure(&reply));
            }
        }
        Ok(())
    }

    /// Sends a message with the given options.
    pub fn send_with(&mut self, body: &[u8], options: &SendOptions) -> Result<(), Error> {
        let acknowledgement = match options.delivery {
            Delivery::Unacknowledged => Some("none"),
            Delivery::Kept => None,
            Delivery::Received => Some("received"),
        };
        let line = self
            .request("send", options)
            .maybe("ack", acknowledgement)
            .finish();
        if options.delivery == Delivery::Unacknowledged {
            return self.hub.send(&line, body);
        }
        let reply = self.hub.ask(&line, body)?;
        match reply.line().verb() {
            "sent" => Ok(()),
            _ => Err(failure(&reply)),
        }
    }

    /// Sends a message and waits for the reply. Fails if the receiver exits or becomes unreachable.
    pub fn call(&mut self, body: &[u8], options: &SendOptions) -> Result<Vec<u8>, Error> {
        let line = self.request("call", options).finish();
        let reply = self.hub.ask(&line, body)?;
        match reply.line().verb() {
            "answer" => Ok(reply.body),
            _ => Err(failure(&reply)),
        }
    }

    fn request(&self, verb: &str, options: &SendOptions) -> LineWriter {
        LineWriter::new(verb)
            .word(&self.name)
            .flag("direct", options.direct)
            .maybe("wait", seconds(options.wait))
    }

    /// Acknowledges the previous message and waits for the next one. Returns `None` on timeout. A message
    /// that is unacknowledged when its receiver exits is redelivered.
    pub fn receive(&mut self, wait: Option<Duration>) -> Result<Option<Message>, Error> {
        self.answer_and_receive(&[], wait)
    }

    /// Replies to the last received message and waits for the next, in one request.
    pub fn answer_and_receive(
        &mut self,
        answer: &[u8],
        wait: Option<Duration>,
    ) -> Result<Option<Message>, Error> {
        let line = LineWriter::new("receive")
            .word(&self.name)
            .maybe("wait", seconds(wait))
            .maybe("done", self.held.take());
        let reply = self.hub.ask(&line.finish(), answer)?;
        let line = reply.line();
        match line.verb() {
            "nothing" => return Ok(None),
            "message" => {}
            _ => return Err(unexpected(&reply)),
        }
        let number = |key| line.number::<u64>(key).ok().flatten();
        self.held = number("number");
        let (from, is_call, is_repeated) = (number("from"), line.has("call"), line.has("again"));
        Ok(Some(Message {
            from: from.and_then(|pid| u32::try_from(pid).ok()).unwrap_or(0),
            is_call,
            is_repeated,
            body: reply.body,
        }))
    }

    /// Acknowledges the last received message. Returns `false` if this machine was unreachable for so long
    /// that the message was redelivered.
    pub fn acknowledge(&mut self) -> Result<bool, Error> {
        self.answer(&[])
    }

    /// Acknowledges the last received message and sends `answer` to its caller. Returns `false` if the
    /// message was already redelivered.
    pub fn answer(&mut self, answer: &[u8]) -> Result<bool, Error> {
        let Some(number) = self.held.take() else {
            return Ok(true);
        };
        let line = LineWriter::new("done").value("number", number).finish();
        let reply = self.hub.ask(&line, answer)?;
        Ok(reply.line().verb() == "ok")
    }
}

pub(crate) fn failure(reply: &Reply) -> Error {
    match reply.line().verb() {
        "full" => Error::Full,
        "nobody" => Error::NobodyReceives,
        "timeout" => Error::TimedOut,
        "gone" => Error::ReceiverGone,
        _ => unexpected(reply),
    }
}
