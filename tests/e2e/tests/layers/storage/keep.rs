//! Tests that `afield changes --keep` and `--discard` lose nothing.

use afield_e2e::{Mode, Random, rounds};

use super::{assign, transcript};

/// Defines a test for each of these functions of `keep.sh`, with the tools that it needs.
macro_rules! scenarios {
    ($($name:ident: $mode:ident $(, $tool:literal)*;)*) => {$(
        #[test]
        fn $name() {
            let script = concat!(include_str!("../../../programs/layers/keep.sh"), stringify!($name));
            transcript(Mode::$mode, &[$($tool),*], script, "");
        }
    )*};
}

scenarios! {
    dry_run_changes_nothing: TCP;
    renames_are_discarded_whole: TCP;
    renames_are_kept_whole: TCP;
    renames_are_followed_through_edits: TCP;
    open_files_are_conflicts: TCP;
    make_notices_edits: TCP, "make";
    two_layers_are_kept_at_once: TCP, "strace";
    a_writer_waits_for_a_rewrite: TCP, "strace";
    a_lapsed_lease_is_reported: TCP, "strace";
    a_file_in_use_is_rewritten_only_by_force: TCP;
    any_hard_link_names_a_change: TCP;
    a_file_that_is_replaced_during_the_wait_is_a_conflict: TCP, "strace";
    read_only_directories_survive_a_kill: TCP, "strace";
    plain_renames_suffice: TCP, "strace";
    overlayfs_is_rolled_back: EMBEDDED, "strace";
    a_full_disk_changes_nothing: EMBEDDED;
    a_full_layer_can_be_trimmed: EMBEDDED;
    encrypted_files_stay_readable: TCP, "gocryptfs";
}

#[test]
fn the_tree_matches_a_native_run() {
    let mut random = Random::seeded("keep_model");
    for _ in 0..rounds(1, 30) {
        let script = [
            assign(
                "export RANDOM_CHANGES",
                include_str!("../../../programs/layers/random_changes.py"),
            ),
            assign("model", include_str!("../../../programs/layers/keep_model.py")),
            format!(
                r#"python3 -c "$model" {} {}"#,
                random.below(1 << 32),
                rounds(8, 16)
            ),
        ];
        transcript(Mode::TCP, &["python3", "strace"], &script.concat(), "");
    }
}
