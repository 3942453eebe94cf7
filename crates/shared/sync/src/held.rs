//! The record of the ranks that a thread holds. It exists only in debug builds.

#[cfg(debug_assertions)]
pub(crate) use checked::Held;
#[cfg(not(debug_assertions))]
pub(crate) use unchecked::Held;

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

    /// The locks of one rank that a thread holds.
    struct Slot {
        count: Cell<u32>,
        /// Where the first of them was taken.
        taken_at: Cell<Option<&'static Location<'static>>>,
    }

    thread_local! {
        /// Needs no allocation and no destructor, so it also works after `fork` and while a thread exits.
        static SLOTS: [Slot; NAMES.len()] = const {
            [const { Slot { count: Cell::new(0), taken_at: Cell::new(None) } }; NAMES.len()]
        };
    }

    /// The thread's record of one lock, until it is dropped.
    pub(crate) struct Held(usize);

    impl Held {
        #[track_caller]
        pub(crate) fn new(position: usize, conflicts: Conflicts) -> Self {
            let here = Location::caller();
            let first = match conflicts {
                Conflicts::SameOrLater => position,
                Conflicts::Later => position + 1,
                Conflicts::None => NAMES.len(),
            };

            SLOTS.with(|slots| {
                for (slot, name) in slots[first..].iter().zip(&NAMES[first..]) {
                    if let Some(there) = slot.taken_at.get() {
                        panic!(
                            "lock order: {here} takes rank {}, but {there} holds rank {name}",
                            NAMES[position]
                        );
                    }
                }

                let slot = &slots[position];
                if slot.count.replace(slot.count.get() + 1) == 0 {
                    slot.taken_at.set(Some(here));
                }
            });
            Self(position)
        }
    }

    impl Drop for Held {
        fn drop(&mut self) {
            SLOTS.with(|slots| {
                let slot = &slots[self.0];
                if slot.count.replace(slot.count.get() - 1) == 1 {
                    slot.taken_at.set(None);
                }
            });
        }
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
}
