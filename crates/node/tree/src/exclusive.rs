//! Measures how long the file client is locked, for `afield bench capacity`.

use std::ops::{Deref, DerefMut};

use afield_file_client::Client;
use afield_meter::{Held, LockTime};
use afield_sync::{RwLock, RwLockWriteGuard, rank};

static CLIENT_TIME: LockTime = LockTime::new("file client");

/// Exclusive access to the client, whose duration is counted.
pub struct Exclusive<'a> {
    _time: Option<Held<'static>>,
    client: RwLockWriteGuard<'a, Client>,
}

impl<'a> Exclusive<'a> {
    pub fn lock(client: &'a RwLock<Client, rank::FileClient>) -> Self {
        Self {
            client: client.write(),
            _time: CLIENT_TIME.held(),
        }
    }
}

impl Deref for Exclusive<'_> {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl DerefMut for Exclusive<'_> {
    fn deref_mut(&mut self) -> &mut Client {
        &mut self.client
    }
}
