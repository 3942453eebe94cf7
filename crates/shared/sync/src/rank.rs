//! The order in which a thread takes locks.

/// A position in the order of locks.
pub trait Rank {
    const POSITION: usize;
}

macro_rules! ranks {
    ($($(#[$documentation:meta])* $name:ident,)*) => {
        enum Position {
            $($name,)*
        }

        #[cfg(debug_assertions)]
        pub(crate) const NAMES: &[&str] = &[$(stringify!($name),)*];

        $(
            $(#[$documentation])*
            #[derive(Debug)]
            pub enum $name {}

            impl Rank for $name {
                const POSITION: usize = Position::$name as usize;
            }
        )*
    };
}

ranks! {
    /// Every other lock.
    Ordinary,
}
