//! Tests that home prefetches no name that a node would reject.

use std::ffi::{CStr, CString};
use std::sync::Arc;

use afield_abi::fuse::{Entries, EntryReply, Opcode, ROOT_INODE, ReplyHeader};
use afield_link::prefetch::{Item, NAME_BYTES_MAX, PrefetchedRequest, decode};
use afield_linux::Pid;

use super::coherence::prefetching_client_with;
use super::{encode, z};
use crate::chain::{Chain, Entry, EntryIntent, File, Layer, Level, Listed, Next, Result};
use crate::files::prefetch::{PrefetchBatch, PrefetchBudget, Prefetcher};

const STORED: &CStr = c"stored";

/// Shows the entry [`STORED`] under a name that the test's file system may not allow.
#[derive(Debug)]
struct Renamed(CString);

impl Layer for Renamed {
    fn lower_entry<'a>(&self, _: Next<'_>, entry: &'a Entry<'_>, _: EntryIntent) -> Result<Entry<'a>> {
        let name = if *entry.name == *self.0 {
            STORED
        } else {
            &entry.name
        };
        Ok(Entry::new(&entry.directory, name))
    }

    fn list(&self, next: Next<'_>, directory: &File) -> Result<Option<Vec<Listed>>> {
        let mut entries = next.entries(directory)?;
        for entry in entries.iter_mut().filter(|entry| *entry.name == *STORED) {
            entry.name.clone_from(&self.0);
        }
        Ok(Some(entries))
    }
}

/// Returns whether home prefetches the lookup of a name with this many bytes, and a listing that has it.
fn is_prefetched(name_bytes: usize) -> [bool; 2] {
    let (name, mut chain) = ("n".repeat(name_bytes), Chain::default());
    chain.register(Level::Store, Arc::new(Renamed(CString::new(&*name).unwrap())));
    let client = prefetching_client_with(chain);
    std::fs::create_dir(client.path("stored")).unwrap();

    let ids = (client.uid, client.gid);
    let [asked, other] =
        [&*name, "other"].map(|name| encode(Opcode::Lookup as u32, ROOT_INODE, ids, &[&z(name)]));
    let budget = PrefetchBudget {
        answers_max: 100,
        bytes_max: 1 << 20,
        disabled: Default::default(),
    };
    let service = Arc::new(client.service);
    let prefetcher = Prefetcher::new(&service, budget);

    let (mut has_lookup, mut has_listing) = (false, false);
    let mut receive = |batch: PrefetchBatch| {
        decode(&batch.payload).map(|items| {
            for item in items {
                match item {
                    Item::Answer {
                        request: PrefetchedRequest::Name { name, .. },
                        ..
                    } => has_lookup |= name.len() == name_bytes,
                    Item::Listing { entries, full, .. } => {
                        has_listing |= Entries::new(entries, full).any(|it| it.name.len() == name_bytes)
                    }
                    _ => {}
                }
            }
        })
    };
    let path = format!("/{name}");
    let sent = prefetcher.prefetch_working_directory((Pid::current(), path.as_bytes()), &mut receive);
    sent.expect("a valid batch");

    let mut reply = Vec::new();
    service.handle(&other, &mut reply);
    let sent = prefetcher.before_reply((None, None), &other, &reply, &mut receive);
    sent.expect("a valid batch");

    // A guest can still look the name up.
    reply.clear();
    service.handle(&asked, &mut reply);
    assert_ne!(
        super::record::<EntryReply>(&reply[size_of::<ReplyHeader>()..]).inode,
        0
    );
    [has_lookup, has_listing]
}

#[test]
fn only_names_that_a_node_accepts_are_prefetched() {
    assert_eq!(is_prefetched(NAME_BYTES_MAX), [true, true]);
    assert_eq!(is_prefetched(NAME_BYTES_MAX + 1), [false, false]);
}
