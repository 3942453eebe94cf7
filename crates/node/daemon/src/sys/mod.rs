//! Kernel interfaces that only the daemon needs and no library wraps. The rest are in [`afield_guests::sys`].

pub mod wall;
