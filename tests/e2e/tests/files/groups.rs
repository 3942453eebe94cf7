//! A job gives files the groups that its user could at home, whichever IDs its node can map.

use afield_e2e::{Mode, require, script, variants, write_files};

use crate::common::groups::run_with_groups;

fn check(mode: Mode, scenario: &str) {
    require(&["rsync", "tar"]);
    let prelude = [write_files!("groups/", "calls.py"), script!("groups/files.sh")].concat();
    run_with_groups(mode, &format!("{prelude}\n{scenario}"));
}

variants! {
    without_subordinate_ids {
        plain: check(Mode::TCP_NO_SUBIDS, "compare 4242 --stay; edit_theirs");
        contained: check(Mode::TCP_NO_SUBIDS, "compare 4242 --contain; edit_theirs --contain");
        spread: check(Mode::TCP_NO_SUBIDS, "AFIELD_GO=sed,cp,chgrp,install,tar,python3 compare 4242 --spread");
        own_directory: check(Mode::TCP_NO_SUBIDS, "compare 4242 --own .");
        uncached: check(Mode::TCP_NO_SUBIDS, "AFIELD_FILES_CACHE=0 compare 4242");
        layers: check(Mode::TCP_NO_SUBIDS, "layers");
        restricted: check(Mode::TCP_NO_SUBIDS, "restricted");
    }
    with_subordinate_ids {
        low_group: check(Mode::TCP, "compare 4242");
        // Directory services assign IDs far beyond the subordinate range.
        high_group: check(Mode::TCP, "compare 1234567890");
    }
}
