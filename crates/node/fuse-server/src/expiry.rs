//! Decides whether a directory entry can be expired instead of dropped.
//!
//! The kernel revalidates an entry without the directory's lock. A thread that has received its reply, but has not run
//! since, would therefore overwrite the expiry with the reply's timeout. A thread is known to be past that point once
//! it has made another request or has exited. Until then, the entry is dropped.

use std::hash::{BuildHasher, RandomState};

use afield_abi::fuse::Opcode;
use afield_file_client::request::Request;
use afield_fuse_device::RESERVED_BITS;
use afield_fuse_device::kernel_cache::Invalidation;
use afield_fuse_device::tables::HashMap;
use afield_guests::Guests;
use afield_linux::Pid;
use afield_sync::{Mutex, rank};

#[derive(Debug)]
pub(super) struct Expiry {
    /// The threads whose latest request is a lookup, by ID in the sandbox, each with a hash of its entry.
    lookups: Mutex<HashMap<Pid, u64>, rank::FuseTable>,
    hasher: RandomState,
    /// Tests set this to get the behavior of kernels before Linux 6.2.
    always_drops: bool,
}

impl Expiry {
    pub fn new() -> Self {
        Self {
            lookups: Mutex::default(),
            hasher: RandomState::new(),
            always_drops: std::env::var_os("AFIELD_TEST_NO_EXPIRY").is_some(),
        }
    }

    /// Records a request before it is served.
    pub fn note(&self, guests: &Guests, request: &Request<'_>) {
        let (thread, inode) = (request.header.pid, request.header.inode);
        match request.opcode {
            Opcode::Lookup => {
                let entry = self.hasher.hash_one((inode, request.name().unwrap_or_default()));
                let mut lookups = self.lookups.lock();
                if lookups.len() == lookups.capacity() {
                    lookups.retain(|thread, _| exists(guests, *thread));
                }
                lookups.insert(thread, entry);
            }
            // The thread does not wait for these, so they may be older than its lookup.
            Opcode::Read | Opcode::Release | Opcode::ReleaseDirectory => {}
            Opcode::Write if inode & RESERVED_BITS == 0 => {}
            _ => _ = self.lookups.lock().remove(&thread),
        }
    }

    /// Turns each expiry that a thread could undo into a drop. The file client must already have applied the changes,
    /// so that later lookups get current replies.
    pub fn restrict(&self, guests: &Guests, batch: &mut [Invalidation]) {
        for invalidation in batch {
            let Invalidation::Expire { directory, name } = invalidation else {
                continue;
            };

            let entry = self.hasher.hash_one((*directory, &**name));
            let may_undo = |(thread, sought): (&Pid, &u64)| *sought == entry && exists(guests, *thread);
            if self.always_drops || self.lookups.lock().iter().any(may_undo) {
                *invalidation = Invalidation::Name {
                    directory: *directory,
                    name: std::mem::take(name),
                };
            }
        }
    }
}

fn exists(guests: &Guests, thread: Pid) -> bool {
    thread == Pid::INIT || guests.find_inner(thread).is_some()
}
