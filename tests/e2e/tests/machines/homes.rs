//! Homes that are not plain Debian, by stand-ins. `tests/external/machines/desktop` has the real SELinux, eCryptfs and fscrypt.

use afield_e2e::{Case, cases, require, script};

use crate::common::accounts::{check, check_with_mounts};
use crate::common::require_own_formats;

cases! {
    process_attributes_are_homes: Case::guest("stat -c %d /proc/thread-self/attr/current /proc/$$/attr/current | uniq | wc -l").needs("/proc/self/attr");
}

#[test]
fn registered_formats_run_at_home() {
    require(&["perl"]);
    require_own_formats();
    check_with_mounts(script!("homes/formats.sh"));
}

#[test]
fn overwriting_a_running_program_ends_its_job() {
    require(&["cc"]);
    check(script!("homes/overwritten.sh"));
}

#[test]
fn snaps_start_at_home_or_are_explained() {
    check(script!("homes/snaps.sh"));
}

#[test]
fn perf_record_works_or_is_explained() {
    require(&["perf"]);
    check(script!("homes/perf.sh"));
}

#[test]
fn the_settings_of_wsl_are_named() {
    require(&["python3"]);
    check(script!("homes/wsl.sh"));
}

#[test]
fn a_wrong_clock_is_reported() {
    check(script!("homes/clock.sh"));
}

#[test]
fn a_clock_that_is_far_ahead_stops_builds_in_volumes() {
    check(script!("homes/clock_far_ahead.sh"));
}

#[test]
fn a_clock_that_is_slightly_ahead_hides_no_edit() {
    check(script!("homes/clock_ahead.sh"));
}

#[test]
fn a_clock_that_is_slightly_behind_hides_no_edit() {
    require(&["make"]);
    check(script!("homes/clock_behind.sh"));
}

#[test]
fn listing_allocates_nothing_and_outlasts_no_timeout() {
    check(script!("homes/listing.sh"));
}

#[test]
fn commands_take_ranges() {
    check(script!("homes/ranges.sh"));
}
