//! Per-mailbox sockets on which each packet is one message, usable by any program that can use a socket.
//!
//! | socket in `mail/NAME/` | a client |
//! |---|---|
//! | `send` | writes messages |
//! | `receive` | reads messages; each goes to one client, and reading acknowledges it |
//! | `call` | alternately writes a message and reads the reply |
//! | `serve` | alternately reads a message and writes the reply |

use std::collections::HashMap;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_linux::own_files;
use rustix::event::epoll;

use super::client::Role;
use super::listen;

/// Name of the directory for the sockets of mailboxes (named message queues). It is inside afield's runtime
/// directory.
const DIRECTORY: &str = "mail";

/// Maximum number of mailboxes (named message queues) that can have their own Unix sockets.
const OPEN_MAX: usize = 256;

/// The Unix sockets of a mailbox (a named message queue). Each entry gives a socket's file name and the role
/// of that socket's clients.
pub(super) const SOCKETS: [(&str, Role); 4] = [
    ("send", Role::Sender),
    ("receive", Role::Receiver),
    ("call", Role::Caller),
    ("serve", Role::Server),
];

/// Removes the mailboxes' sockets, and the directories that held nothing else.
pub(super) fn remove_all(runtime: &Path) {
    let remove = |mailbox: &Path| {
        // An empty directory without sockets is the user's.
        if !SOCKETS.iter().any(|(name, _)| mailbox.join(name).exists()) {
            return Ok(false);
        }
        for (name, _) in SOCKETS {
            own_files::remove_socket(&mailbox.join(name))?;
        }
        own_files::remove_if_empty(mailbox)?;
        own_files::remove_if_empty(&runtime.join(DIRECTORY))
    };

    for entry in fs::read_dir(runtime.join(DIRECTORY))
        .into_iter()
        .flatten()
        .flatten()
    {
        if let Err(error) = remove(&entry.path()) {
            tracing::debug!("cannot remove {}: {error}", entry.path().display());
        }
    }
}

/// One of a mailbox's listening sockets.
#[derive(Debug)]
pub struct MailListener {
    pub socket: OwnedFd,
    pub mailbox: Arc<str>,
    /// The role of the socket's clients.
    pub role: Role,
}

/// The listening sockets of all mailboxes (named message queues), by epoll token.
#[derive(Debug)]
pub(super) struct MailSockets {
    directory: PathBuf,
    listeners: HashMap<u64, MailListener>,
}

impl MailSockets {
    /// Creates an empty table of message-queue sockets. Removes any such sockets that a previous afield
    /// daemon left under `runtime`.
    pub fn new(runtime: &Path) -> Self {
        remove_all(runtime);
        Self {
            directory: runtime.join(DIRECTORY),
            listeners: HashMap::new(),
        }
    }

    /// Returns whether an epoll token belongs to a listening socket of a mailbox (a named message queue).
    pub fn is_listener(&self, number: u64) -> bool {
        self.listeners.contains_key(&number)
    }

    /// Looks up a message queue's listening socket by epoll token.
    pub fn listener(&self, number: u64) -> Option<&MailListener> {
        self.listeners.get(&number)
    }

    /// Creates the Unix sockets of the mailbox (message queue) `name`, unless they exist. Returns their
    /// directory.
    pub fn open(&mut self, name: &str, first_number: u64, epoll: &OwnedFd) -> Result<PathBuf, String> {
        if name.contains('/') || name.starts_with('.') {
            return Err(format!(
                "{name}: a mailbox with sockets needs a name without `/` or a leading `.`"
            ));
        }
        let directory = self.directory.join(name);
        if self.listeners.values().any(|listener| *listener.mailbox == *name) {
            return Ok(directory);
        }
        if self.listeners.len() >= OPEN_MAX * SOCKETS.len() {
            return Err(format!("limit of {OPEN_MAX} mailboxes with sockets reached"));
        }
        let mut open_all = || -> io::Result<()> {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&directory)?;
            for (number, (file, role)) in (first_number..).zip(SOCKETS) {
                let socket = listen(&directory.join(file))?;
                let data = epoll::EventData::new_u64(number);
                epoll::add(epoll, &socket, data, epoll::EventFlags::IN)?;
                self.listeners.insert(
                    number,
                    MailListener {
                        socket,
                        mailbox: name.into(),
                        role,
                    },
                );
            }
            Ok(())
        };
        open_all().map_err(|error| format!("{}: {error}", directory.display()))?;
        Ok(directory)
    }
}
