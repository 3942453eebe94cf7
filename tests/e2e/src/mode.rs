//! The set-ups in which a test runs, and the macros that generate one test for each.

use afield_runner::{missing, require, require_fuse, require_namespaces};

/// Where a test's programs run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// Without afield. `AFIELD_E2E_NATIVE` selects this for every differential case.
    Native,
    /// On the embedded node, which runs as home's user.
    Embedded,
    /// On a node that is reached over TCP. Except with [`Account::Own`], it is in another network namespace.
    Tcp,
}

/// The kind of account that home and the node use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Account {
    /// The current user, on both sides.
    Own,
    /// Two unprivileged users with subordinate ids, as distributions create them.
    User,
    /// Two unprivileged users without subordinate ids, as in most directory services.
    NoSubids,
    Root,
}

/// Where a test runs, and as whom.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mode {
    pub place: Place,
    pub account: Account,
}

impl Mode {
    /// The only mode that needs neither root nor packages.
    pub const LOOPBACK: Self = Self::new(Place::Tcp, Account::Own);
    /// The default.
    pub const TCP: Self = Self::new(Place::Tcp, Account::User);
    pub const TCP_NO_SUBIDS: Self = Self::new(Place::Tcp, Account::NoSubids);
    pub const TCP_ROOT: Self = Self::new(Place::Tcp, Account::Root);
    pub const EMBEDDED: Self = Self::new(Place::Embedded, Account::User);
    pub const EMBEDDED_NO_SUBIDS: Self = Self::new(Place::Embedded, Account::NoSubids);
    pub const EMBEDDED_ROOT: Self = Self::new(Place::Embedded, Account::Root);

    const fn new(place: Place, account: Account) -> Self {
        Self { place, account }
    }

    pub fn is_root(self) -> bool {
        self.account == Account::Root || self.account == Account::Own && rustix::process::getuid().is_root()
    }

    /// Applies `AFIELD_E2E_NATIVE`.
    pub(crate) fn for_comparison(self) -> Self {
        match std::env::var_os("AFIELD_E2E_NATIVE") {
            Some(_) => Self::new(Place::Native, self.account),
            None => self,
        }
    }

    /// Ends the test if this machine cannot provide the mode.
    pub(crate) fn require(self) {
        require_fuse();
        if self.account == Account::Own {
            return require_namespaces();
        }

        if !rustix::process::getuid().is_root() {
            missing("needs root; use tests/run");
        }
        if self.place == Place::Tcp {
            require(&["ip"]);
        }
        if self.account == Account::User {
            require(&["newuidmap"]);
        }
    }
}

/// Generates a module with one test per [`Mode`] from each entry `name: case;` or `name [set]: case;`.
///
/// Only the first three sets have the mode `loopback`, which plain `cargo test` runs.
///
/// | set | `tests/run` | `tests/long` adds |
/// |---|---|---|
/// | `basic` | `loopback` | all other modes |
/// | `basic_remote` | `loopback` | `tcp`, `tcp_no_subids`, `tcp_root` |
/// | `basic_everywhere` | `loopback`, `tcp`, `tcp_no_subids`, `embedded` | all other modes |
/// | none | `tcp` | all other modes |
/// | `everywhere` | `tcp`, `tcp_no_subids`, `tcp_root`, `embedded` | all other modes |
/// | `remote` | `tcp` | `tcp_no_subids`, `tcp_root` |
/// | `every_account` | `tcp`, `tcp_no_subids`, `tcp_root` | |
/// | `unprivileged` | `tcp` | all other modes without root |
/// | `root` | `tcp_root` | `embedded_root` |
/// | `local` | `embedded` | `embedded_no_subids`, `embedded_root` |
/// | `long` | | all modes |
/// | `long_unprivileged` | | all modes without root |
/// | `long_remote` | | `tcp`, `tcp_no_subids`, `tcp_root` |
#[macro_export]
macro_rules! cases {
    ($($(#[$attribute:meta])* $name:ident $([$set:ident])?: $case:expr;)*) => {
        $crate::modes! { $(
            $(#[$attribute])*
            $name $([$set])?: |mode| $crate::check(stringify!($name), &$case, mode);
        )* }
    };
}

/// Like [`cases!`], for functions that take a [`Mode`]. An entry is `function;`, `function in name;` or
/// `name: closure;`, with an optional `[set]` after the name.
#[macro_export]
macro_rules! modes {
    ($($(#[$attribute:meta])* $first:ident $(in $name:ident)? $([$set:ident])? $(: $body:expr)?;)*) => { $(
        $crate::modes!(@module $(#[$attribute])* [$($name)? $first] [$($set)?] $($body,)? super::$first);
    )* };
    (@module $(#[$attribute:meta])* [$name:ident $($_name:ident)?] $set:tt $body:expr $(, $_body:expr)?) => {
        $(#[$attribute])*
        mod $name {
            #[allow(unused_imports)]
            use super::*;

            fn run_in(mode: $crate::Mode) {
                let body: fn($crate::Mode) = $body;
                body(mode);
            }

            $crate::modes!(@set $set);
        }
    };

    (@set [basic]) => { $crate::modes!(@tests loopback; tcp tcp_no_subids tcp_root embedded embedded_no_subids embedded_root); };
    (@set [basic_remote]) => { $crate::modes!(@tests loopback; tcp tcp_no_subids tcp_root); };
    (@set [basic_everywhere]) => { $crate::modes!(@tests loopback tcp tcp_no_subids embedded; tcp_root embedded_no_subids embedded_root); };
    (@set []) => { $crate::modes!(@tests tcp; tcp_no_subids tcp_root embedded embedded_no_subids embedded_root); };
    (@set [everywhere]) => { $crate::modes!(@tests tcp tcp_no_subids tcp_root embedded; embedded_no_subids embedded_root); };
    (@set [remote]) => { $crate::modes!(@tests tcp; tcp_no_subids tcp_root); };
    (@set [every_account]) => { $crate::modes!(@tests tcp tcp_no_subids tcp_root;); };
    (@set [unprivileged]) => { $crate::modes!(@tests tcp; tcp_no_subids embedded embedded_no_subids); };
    (@set [root]) => { $crate::modes!(@tests tcp_root; embedded_root); };
    (@set [local]) => { $crate::modes!(@tests embedded; embedded_no_subids embedded_root); };
    (@set [long]) => { $crate::modes!(@tests ; tcp tcp_no_subids tcp_root embedded embedded_no_subids embedded_root); };
    (@set [long_unprivileged]) => { $crate::modes!(@tests ; tcp tcp_no_subids embedded embedded_no_subids); };
    (@set [long_remote]) => { $crate::modes!(@tests ; tcp tcp_no_subids tcp_root); };

    (@tests $($short:ident)*; $($long:ident)*) => {
        $(::afield_runner::register!($short, None, || run_in($crate::modes!(@mode $short)));)*
        $(::afield_runner::register!($long, Some("long run"), || run_in($crate::modes!(@mode $long)));)*
    };

    (@mode loopback) => { $crate::Mode::LOOPBACK };
    (@mode tcp) => { $crate::Mode::TCP };
    (@mode tcp_no_subids) => { $crate::Mode::TCP_NO_SUBIDS };
    (@mode tcp_root) => { $crate::Mode::TCP_ROOT };
    (@mode embedded) => { $crate::Mode::EMBEDDED };
    (@mode embedded_no_subids) => { $crate::Mode::EMBEDDED_NO_SUBIDS };
    (@mode embedded_root) => { $crate::Mode::EMBEDDED_ROOT };
}

/// Generates a module with one test per scenario from each entry `name { scenario: expression; … }`. A failure then
/// names its scenario, and the others still run.
#[macro_export]
macro_rules! variants {
    ($($(#[doc = $doc:literal])* $name:ident { $($(#[$attribute:meta])* $variant:ident: $body:expr;)+ })*) => { $(
        $(#[doc = $doc])*
        mod $name {
            use super::*;

            $(#[::afield_runner::test] $(#[$attribute])* fn $variant() { $body; })+
        }
    )* };
}
