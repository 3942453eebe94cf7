//! Finds where a program stores its thread IDs.

use std::collections::BTreeMap;

use afield_linux::{Pid, memory};

use crate::image::Image;
use crate::pages;

/// Returns whether a process's non-leader threads can be restored with new IDs.
///
/// Without privilege, a restore cannot keep the old IDs, so it must patch the IDs stored in the program's
/// memory. That works only if each ID is at its thread's `id_address`.
///
/// `pieces` is the process's captured memory: the complete output of [`crate::Pages`].
pub fn has_patchable_tids<'a>(image: &Image, pieces: impl IntoIterator<Item = &'a Vec<u8>>) -> bool {
    let mut wanted: Vec<(u64, Pid)> = image
        .threads
        .iter()
        .skip(1)
        .map(|thread| (thread.id_address(), thread.id))
        .collect();

    for piece in pieces {
        let Some((spans, mut bytes)) = pages::parse(piece) else {
            // Contents of a memfd.
            continue;
        };
        for span in spans {
            let (of_span, rest) = bytes.split_at(span.length() as usize);
            bytes = rest;
            wanted.retain(|(address, id)| {
                let at = address
                    .checked_sub(span.start)
                    .and_then(|at| usize::try_from(at).ok());
                let noted = at.and_then(|at| of_span.get(at..)?.first_chunk().copied());
                noted.map(u32::from_ne_bytes) != Some(id.get())
            });
        }
    }
    wanted.is_empty()
}

impl Image {
    /// Searches a process's saved memory, `pieces`, for the IDs of its non-leader threads. Each match may be
    /// the owner field of a lock, such as a mutex. Returns the address and value of each match.
    pub fn find_lock_owners<'a>(&self, pieces: impl IntoIterator<Item = &'a Vec<u8>>) -> BTreeMap<u64, Pid> {
        find_ids(
            self.threads.iter().skip(1).map(|thread| thread.id).collect(),
            pieces,
        )
    }
}

/// Returns the addresses and values of the 8-byte-aligned words in the captured memory that equal one of `ids`.
pub fn find_ids<'a>(mut ids: Vec<Pid>, pieces: impl IntoIterator<Item = &'a Vec<u8>>) -> BTreeMap<u64, Pid> {
    ids.sort_unstable();
    let mut found: BTreeMap<u64, Pid> = BTreeMap::new();
    let (Some(&lowest), Some(&highest)) = (ids.first(), ids.last()) else {
        return found;
    };

    for (spans, mut bytes) in pieces.into_iter().filter_map(|piece| pages::parse(piece)) {
        for span in spans {
            let (words, _) = bytes
                .split_off(..span.length() as usize)
                .unwrap_or_default()
                .as_chunks::<4>();
            for (index, word) in words.iter().enumerate().step_by(2) {
                let id = u32::from_ne_bytes(*word);
                let id = Pid::new(id);
                if (lowest..=highest).contains(&id) && ids.binary_search(&id).is_ok() {
                    found.insert(span.start + 4 * index as u64, id);
                }
            }
        }
    }
    found
}

/// The bits of a futex word that hold a thread id.
pub(crate) const FUTEX_TID_MASK: u32 = 0x3fff_ffff;

/// The bit in the kind of glibc's mutex that lets other processes use it.
const PROCESS_SHARED: u64 = 0x80;

/// Changes the owner of a glibc lock from thread ID `old` to `new`. A thread restored with a new ID could not
/// otherwise unlock it. Does nothing unless `address` is the owner field of a lock that `old` holds.
pub(crate) fn transfer_lock(pid: Pid, address: u64, old: Pid, new: Pid) -> std::io::Result<()> {
    for before in owner_fields(pid, address, old) {
        let mut word = [0; 4];
        memory::read(pid, address - before, &mut word)?;
        // Another process may begin to wait for a shared mutex meanwhile, and must not lose its wakeup.
        let is_shared = || memory::read_word(pid, address + 8).map(|kind| kind & PROCESS_SHARED != 0);
        let waiters = if *before != 0 && is_shared()? {
            libc::FUTEX_WAITERS
        } else {
            0
        };
        let word = u32::from_ne_bytes(word) & !FUTEX_TID_MASK | new.get() | waiters;
        memory::write(pid, address - before, &word.to_ne_bytes())?;
    }
    Ok(())
}

/// Finds the fields that hold thread ID `id` in a `pthread_mutex_t` or `pthread_rwlock_t`. `address` points
/// to the suspected owner field. Each field is returned as its distance in bytes before `address`.
///
/// Returns no fields unless the surrounding memory looks like a lock held by `id`, because the caller will
/// overwrite them.
pub(crate) fn owner_fields(pid: Pid, address: u64, id: Pid) -> &'static [u64] {
    const RECURSIVE: u32 = 1;
    const ERROR_CHECKING: u32 = 2;
    const SHARING_AND_ELISION: u32 = 0x380;

    let fields = |before: usize| {
        let mut fields = [[0u8; 4]; 10];
        memory::read(
            pid,
            address.checked_sub(4 * before as u64)?,
            fields.as_flattened_mut(),
        )
        .ok()?;
        Some(fields.map(u32::from_ne_bytes)).filter(|fields| fields[before] == id.get())
    };
    if let Some([lock, count, owner, users, kind, 0, robust_list @ ..]) = fields(2)
        && (1..1024).contains(&users)
    {
        match (kind & !SHARING_AND_ELISION, count) {
            (RECURSIVE, 1..1024) | (ERROR_CHECKING, 0) if matches!(lock, 1 | 2) && robust_list == [0; 4] => {
                return &[0];
            }
            // Robust and priority-inheriting mutexes also have the id in their futex word.
            (16..20 | 32..36 | 48..52, 1..1024) if lock & FUTEX_TID_MASK == owner => return &[0, 8],
            _ => {}
        }
    }

    match fields(6) {
        Some([readers, _writers, 1 | 3, 1 | 3, 0, 0, _owner, 0 | 1, 0, 0]) if readers & 3 == 3 => &[0],
        _ => &[],
    }
}
