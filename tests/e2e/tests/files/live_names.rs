//! `/proc` shows a name as deleted only if it is, whatever has happened to its directory.

use afield_e2e::{Case, cases, script};

fn changes() -> Case {
    Case::home_bash(script!("live_names/changes.sh"))
        .tools(&["perl"])
        .comes_home()
}

cases! {
    expired [everywhere]: changes().env("SHOWS_MAPS", "1");
    /// As before Linux 6.2.
    dropped [everywhere]: changes().env("AFIELD_TEST_NO_EXPIRY", "1");
}
