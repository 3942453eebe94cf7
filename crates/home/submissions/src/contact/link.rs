//! One login to a node's gateway, on which several requests can be outstanding.

use std::collections::HashMap;
use std::io::{self, BufReader, ErrorKind, Read};
use std::net::{Shutdown, TcpStream};
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use afield_dial::login::messages::Messages;
use afield_dial::login::ssh::{self, Connection};
use afield_dial::login::{LOGIN_TIME_MAX, Refusal, Task};
use afield_link::outage::uptime;
use afield_snapshot::calls::{Call, Request};
use afield_snapshot::frames;
use afield_sync::Mutex;
use afield_sync::mpsc::{self, Sender};
use afield_text::error_text;

use super::{Fault, Options};
use crate::spawn;

/// The silence after which a connection counts as dead. A sleep of home counts too, so the first command after one need not wait for this.
const SILENCE_MAX: Duration = frames::HEARTBEAT_INTERVAL.saturating_mul(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub struct Link {
    stream: Mutex<TcpStream>,
    /// `None` once the connection has ended.
    pending: Mutex<Option<HashMap<u32, Sender<Vec<u8>>>>>,
    next: AtomicU32,
    is_closed: AtomicBool,
}

/// Ends the login when it is dropped.
pub struct Login {
    pub link: Arc<Link>,
    messages: Messages,
    _ssh: Ssh,
}

struct Ssh(Child);

impl Drop for Ssh {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            tracing::debug!("ssh: {error}");
        }
    }
}

impl Login {
    /// Adds the last words of a gateway that has ended.
    pub fn explain(self, fault: Fault) -> Fault {
        drop(self._ssh);
        let text = self.messages.final_text();
        match (fault, text.lines().last().and_then(|line| line.split_once(": "))) {
            (Fault::Interrupted, Some(("afield", why))) => Fault::Unreachable(why.to_owned()),
            (fault, _) => fault,
        }
    }
}

pub fn log_in(options: &Options, environment: &[Vec<u8>]) -> Result<Login, Fault> {
    let (url, master) = (
        &options.node.url,
        options.runtime.common().ssh_connection(&options.node.url),
    );
    let by = |connection| -> Result<Login, Refusal> {
        let login =
            afield_dial::login::Login::by_ssh(url, "", environment, connection, Task::Detached(options.home));
        let (child, mut shell) = login
            .and_then(|it| it.start())
            .map_err(|error| error_text(&error))?;
        let (ssh, messages) = (Ssh(child), shell.messages.clone());
        shell.await_shell(Some(std::time::Instant::now() + LOGIN_TIME_MAX), &|_| Ok(()))?;

        Ok(Login {
            link: Link::start(shell.into_stream()?).map_err(|error| error_text(&error))?,
            messages,
            _ssh: ssh,
        })
    };

    let first = by(if master.exists() {
        Connection::Persistent(&master)
    } else {
        Connection::Own
    });
    let login = first.or_else(
        |refusal| match refusal.needs_prompt && ssh::is_shared(url, environment) {
            true => by(Connection::Shared),
            false => Err(refusal),
        },
    );
    login.map_err(|refusal| match refusal.needs_prompt {
        true => Fault::NeedsPrompt(refusal.why),
        false => Fault::Unreachable(refusal.why),
    })
}

impl Link {
    fn start(stream: TcpStream) -> io::Result<Arc<Self>> {
        stream.set_read_timeout(Some(CHECK_INTERVAL))?;
        stream.set_write_timeout(None)?;
        let link = Arc::new(Self {
            stream: Mutex::new(stream.try_clone()?),
            pending: Mutex::new(Some(HashMap::new())),
            next: AtomicU32::new(0),
            is_closed: AtomicBool::new(false),
        });

        let reader = Arc::clone(&link);
        spawn("replies", move || reader.read_replies(&stream)).map_err(io::Error::other)?;
        Ok(link)
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    fn read_replies(&self, stream: &TcpStream) {
        let mut input = BufReader::with_capacity(
            64 << 10,
            Watched {
                stream,
                heard_at: uptime(),
            },
        );
        while let Ok((number, reply)) = frames::read(&mut input) {
            let caller = self.pending.lock().as_mut().and_then(|it| it.remove(&number));
            // A heartbeat has no caller, and a caller never leaves early.
            caller
                .into_iter()
                .for_each(|it| it.send(reply.clone()).unwrap_or_default());
        }

        self.is_closed.store(true, Ordering::Release);
        drop(self.pending.lock().take());
        // This ends a write that is blocked.
        stream.shutdown(Shutdown::Both).unwrap_or_default();
    }

    /// Sends an encoded request, and waits for its reply for as long as the gateway is alive.
    pub fn exchange(&self, request: &[u8]) -> Result<Vec<u8>, Fault> {
        let number = self.next.fetch_add(1, Ordering::Relaxed) % u32::MAX + 1;
        let (sender, reply) = mpsc::channel();
        self.pending
            .lock()
            .as_mut()
            .ok_or(Fault::Interrupted)?
            .insert(number, sender);
        frames::write(&*self.stream.lock(), number, request).map_err(|_| Fault::Interrupted)?;
        reply.recv().map_err(|_| Fault::Interrupted)
    }

    pub fn call<C: Call>(&self, call: C) -> Result<Result<C::Reply, String>, Fault> {
        let (request, malformed): (Request, _) = (call.into(), |error: io::Error| {
            Fault::Unreachable(error.to_string())
        });
        frames::decode(&self.exchange(&frames::encode(&request).map_err(malformed)?)?).map_err(malformed)
    }
}

/// Fails once the gateway has been silent for too long.
struct Watched<'a> {
    stream: &'a TcpStream,
    heard_at: Duration,
}

impl Read for Watched<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.stream.read(buffer) {
                Err(error)
                    if error.kind() == ErrorKind::WouldBlock
                        && uptime().saturating_sub(self.heard_at) < SILENCE_MAX => {}
                read => return read.inspect(|_| self.heard_at = uptime()),
            }
        }
    }
}
