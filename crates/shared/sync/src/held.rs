//! The record of the ranks that a thread holds. It exists only in debug builds.

#[cfg(debug_assertions)]
pub(crate) use checked::{Held, forget_all};
#[cfg(not(debug_assertions))]
pub(crate) use unchecked::{Held, forget_all};

/// Which of the thread's locks conflict with a new one.
#[derive(Clone, Copy)]
pub(crate) enum Conflicts {
    SameOrLater,
    Later,
    /// The thread does not wait for the new lock.
    None,
}

#[cfg(debug_assertions)]
mod checked {
    use std::cell::Cell;
    use std::panic::Location;

    use super::Conflicts;
    use crate::rank::NAMES;
    use crate::stalls;

    /// More locks than a thread ever holds, apart from those of one rank. Any further ones are checked, but not recorded.
    const DEPTH_MAX: usize = 16;

    #[derive(Clone, Copy)]
    struct Entry {
        position: usize,
        taken_at: &'static Location<'static>,
    }

    thread_local! {
        /// Needs no allocation and no destructor, so it also works after `fork` and while a thread exits.
        static ENTRIES: [Cell<Option<Entry>>; DEPTH_MAX] = const { [const { Cell::new(None) }; DEPTH_MAX] };
    }

    /// The thread's record of one lock, until it is dropped.
    pub(crate) struct Held(Option<usize>);

    impl Held {
        #[track_caller]
        pub(crate) fn new(position: usize, conflicts: Conflicts) -> Self {
            let taken_at = Location::caller();
            stalls::visit(taken_at, false);

            let first_conflict = match conflicts {
                Conflicts::SameOrLater => position,
                Conflicts::Later => position + 1,
                Conflicts::None => NAMES.len(),
            };

            ENTRIES.with(|entries| {
                let mut held = entries.iter().filter_map(Cell::get);
                if let Some(other) = held.find(|other| other.position >= first_conflict) {
                    panic!(
                        "lock order: {taken_at} takes a lock of rank {}, while {} holds one of rank {}",
                        NAMES[position], other.taken_at, NAMES[other.position]
                    );
                }

                let free = entries.iter().position(|entry| entry.get().is_none());
                Self(free.inspect(|index| entries[*index].set(Some(Entry { position, taken_at }))))
            })
        }
    }

    impl Drop for Held {
        fn drop(&mut self) {
            if let Some(entry) = self
                .0
                .and_then(|index| ENTRIES.with(|entries| entries[index].take()))
            {
                stalls::visit(entry.taken_at, true);
            }
        }
    }

    pub(crate) fn forget_all() {
        ENTRIES.with(|entries| entries.iter().for_each(|entry| entry.set(None)));
    }
}

#[cfg(not(debug_assertions))]
mod unchecked {
    pub(crate) struct Held;

    impl Held {
        #[inline(always)]
        pub(crate) fn new(_position: usize, _conflicts: super::Conflicts) -> Self {
            Self
        }
    }

    pub(crate) fn forget_all() {}
}
