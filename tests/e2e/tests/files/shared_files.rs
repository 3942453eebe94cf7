//! Guests see on shared and unusual file systems what processes at home see. Changes below a FUSE mount stand for
//! another client's.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require, script};

/// Runs a function of the script at home.
fn check(mode: Mode, tools: &[&str], function: &str) {
    require(tools);
    let mut arena = Arena::new(mode);
    let (common, scenarios) = (
        script!("clusters/common.sh"),
        script!("shared_files/scenarios.sh"),
    );
    let script = format!(
        "PATH={}:$PATH:/usr/sbin\n{common}\n{scenarios}\n{function}",
        arena.bin().display()
    );

    let mut job = Job::new(Duration::from_mins(3));
    if mode == Mode::EMBEDDED_ROOT {
        job.arguments = ["unshare", "--mount"].map(Into::into).to_vec();
    }
    job.arguments.extend(["bash", "-c", &script].map(Into::into));
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}

#[test]
fn every_kind_of_lock_reveals_other_clients_changes() {
    check(Mode::EMBEDDED, &["bindfs", "python3"], "locks");
}

#[test]
fn changes_are_seen_although_the_times_stand_still() {
    check(Mode::EMBEDDED, &["sshfs"], "frozen_times");
}

#[test]
fn a_lookup_finds_what_a_stale_listing_lacks() {
    check(Mode::EMBEDDED, &["sshfs"], "stale_listing");
}

#[test]
fn files_with_one_number_are_told_apart() {
    check(Mode::EMBEDDED, &["rclone", "perl"], "reused_numbers");
}

#[test]
fn protecting_a_program_closes_none_of_its_files() {
    check(Mode::EMBEDDED, &["rclone", "perl", "pgrep"], "no_early_close");
}

/// Only root can mount an image.
#[test]
fn a_rewrite_within_a_whole_second_is_seen() {
    check(Mode::EMBEDDED_ROOT, &["unshare"], "whole_seconds");
}

#[test]
fn a_quota_group_fails_the_write_itself() {
    check(Mode::EMBEDDED_ROOT, &["btrfs"], "quota_group");
}

#[test]
fn locking_and_unlocking_an_encrypted_directory_is_seen() {
    if !std::path::Path::new("/sys/fs/ext4/features/encryption").exists() {
        afield_runner::skip("the kernel lacks fscrypt");
    }
    check(Mode::EMBEDDED_ROOT, &["unshare", "python3"], "encrypted");
}
