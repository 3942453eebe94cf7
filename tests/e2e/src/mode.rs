//! The set-ups in which a test runs, and the macros that generate one test for each.

use crate::{need, skip};

/// Where a test's programs run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// Without afield. `AFIELD_E2E_NATIVE` selects this for every differential case.
    Native,
    /// On the embedded node, which runs as home's user.
    Embedded,
    /// On a node in another network namespace, reached over TCP.
    Tcp,
}

/// The kind of account that home and the node use. Except for root, each side has its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Account {
    /// An unprivileged user with subordinate ids, as distributions create it.
    User,
    /// An unprivileged user without subordinate ids, as in most directory services.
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
        self.account == Account::Root
    }

    /// Applies `AFIELD_E2E_NATIVE`.
    pub(crate) fn for_comparison(self) -> Self {
        match std::env::var_os("AFIELD_E2E_NATIVE") {
            Some(_) => Self::new(Place::Native, self.account),
            None => self,
        }
    }

    /// Returns false, and reports `test` as skipped, if this machine cannot provide the mode.
    pub fn is_wanted(self, test: &str) -> bool {
        if self.account != Account::User && !rustix::process::getuid().is_root() {
            skip(test, "needs root");
            return false;
        }

        (self.place != Place::Tcp || need(test, "ip"))
            && (self.account != Account::User || need(test, "newuidmap"))
    }
}

/// Generates a module with one test per [`Mode`] from each entry `name: case;` or `name [set]: case;`.
///
/// | set | short run | long run adds |
/// |---|---|---|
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
                if mode.is_wanted(stringify!($name)) {
                    body(mode);
                }
            }

            $crate::modes!(@set $set);
        }
    };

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
        $(#[test] fn $short() { run_in($crate::modes!(@mode $short)) })*
        $(#[test] #[ignore = "long run"] fn $long() { run_in($crate::modes!(@mode $long)) })*
    };

    (@mode tcp) => { $crate::Mode::TCP };
    (@mode tcp_no_subids) => { $crate::Mode::TCP_NO_SUBIDS };
    (@mode tcp_root) => { $crate::Mode::TCP_ROOT };
    (@mode embedded) => { $crate::Mode::EMBEDDED };
    (@mode embedded_no_subids) => { $crate::Mode::EMBEDDED_NO_SUBIDS };
    (@mode embedded_root) => { $crate::Mode::EMBEDDED_ROOT };
}
