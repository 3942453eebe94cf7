//! Tests of `--encrypt`.

use super::{EMBEDDED_USER, TCP_USER, transcript};
use afield_e2e::script;

#[test]
fn gocryptfs_and_afield_read_each_other() {
    let script = script!("storage/encrypt/gocryptfs_and_afield_read_each_other.sh");
    let expected = "
        afield: created ./vault/gocryptfs.conf; the files cannot be decrypted without it and the password
        gocryptfs.conf
        gocryptfs.diriv";
    transcript(TCP_USER, &["gocryptfs", "setfattr"], script, expected);
}

#[test]
fn passwords_and_mistakes() {
    let script = r#"
        initialize vault; mkdir plain; touch plain/file
        run() { setsid -w $afield run --encrypt "$@" || echo $?; }
        run vault --password-command 'cat ~/password' sh -c 'echo data > vault/file; mv vault other 2> /dev/null'
        printf 'secret\ninput\n' > lines; cat lines | run vault --password-file <(cat lines) tail -n 1
        (cd vault; expect -c "spawn -noecho $afield run --encrypt . cat file; expect {: }; send secret\r; expect eof")
        run vault --password-command 'echo other' true
        run vault --password-command false true
        run vault true
        run plain true
        truncate -s -1 $(find vault -type f ! -name 'gocryptfs.*'); run vault --password-file lines cat vault/file"#;
    let expected = "
        1
        input
        Password for ./vault:
        data
        afield: --encrypt ./vault: wrong password
        125
        afield: the password command failed (exit status: 1)
        125
        afield: --encrypt ./vault: no terminal to ask for the password; use --password-file FILE or --password-command CMD
        125
        afield: --encrypt ./plain: the directory has files but no gocryptfs.conf; start with an empty directory, \
          and let a job copy the files into it
        125
        cat: vault/file: Input/output error
        1";
    transcript(EMBEDDED_USER, &["gocryptfs", "expect"], script, expected);
}

/// Runs a function of `programs/encrypt.sh`. The embedded node's disk is home's disk.
fn scenario(call: &str, expected: &str) {
    let script = [include_str!("../../../programs/layers/encrypt.sh"), call].concat();
    transcript(EMBEDDED_USER, &["gocryptfs"], &script, expected);
}

#[test]
fn renames_and_links_at_home_expose_no_plaintext() {
    scenario("renames_and_links", "0\n0\n0\n2\n3");
}

#[test]
fn second_mounts_expose_no_plaintext() {
    scenario("with_mounts second_mounts", "0\n0\n2\nfirst\nsecond\nsub");
}

#[test]
fn a_full_disk_leaves_files_readable() {
    scenario(
        "with_mounts full_disk",
        "dd: error writing 'vault/image': No space left on device\nend",
    );
}

#[test]
fn memory_is_not_frozen_dumped_or_cached_to_disk() {
    scenario("memory", "0\nit uses --encrypt\n134\nvault");
}

#[test]
fn plain_outputs_are_refused_and_stray_names_are_logged() {
    let expected = r#"
        afield: ./project/vault/log would be plaintext in an encrypted directory
        afield: ./project/vault/audit would be plaintext in an encrypted directory
        do not see them: ["log"]"#;
    scenario("stray_files", expected);
}

#[test]
fn jobs_of_different_views_and_agents_share_files() {
    scenario("concurrent_jobs", "600\n30");
}

/// The first release wrote the sample, which must never be regenerated.
#[test]
fn a_released_directory_opens() {
    let sample = include_bytes!("../../../samples/encrypted-1.tar.gz").map(|byte| format!("\\{byte:o}"));
    scenario(
        &format!("sample='{}'; stored_sample", sample.concat()),
        "long\nnumbers",
    );
}
