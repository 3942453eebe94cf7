//! Tests that each key in the configuration file's `[layers]` table takes effect. The keys restrict, log or
//! redirect a job's access to files and the network.

use crate::common::transcript::transcripts;

/// Prepends the shell function `layers LINE…`, which replaces the table.
fn configured(script: &str) -> String {
    let prelude = r#"
        layers() { printf '%s\n' '[layers]' "$@" > $XDG_CONFIG_HOME/afield/config.toml; }
        mkdir -p $XDG_CONFIG_HOME/afield fixed hidden vault; echo secret > ~/password"#;
    [prelude, script].concat()
}

transcripts! {
    restricting_keys_take_effect: &configured(r#"
        layers "read_only = ['$PWD/fixed']" "hide = ['$PWD/hidden']" "allow = ['$PWD']" 'no_network = true' \
            'private_tmp = true' "audit = '~/audit'"
        run bash -c 'echo * $TMPDIR; touch fixed/new; cat ~/password; perl -e "socket(S, 2, 1, 0) or print qq(\$!\n)"' 2>&1 | sed 's/.*: //'
        grep -c 'fixed/new","access":"denied' ~/audit"#)
        => "fixed vault /tmp\nRead-only file system\nNo such file or directory\nPermission denied\n1\n";

    scratch_keys_take_effect: &configured(r#"
        layers "scratch = ['/']" "scratch_dir = '~/layer'" "scratch_writable = ['/usr/share']"
        run touch /usr/share/afield-test; afield changes; cat ~/layer/format"#)
        => "added   /usr/share/afield-test\nafield scratch 1\n";

    encryption_keys_take_effect: &configured(r#"
        gocryptfs -q -init -scryptn 10 -passfile ~/password vault
        layers "encrypt = ['$PWD/vault']" "password_file = '~/password'"
        run sh -c 'echo plain > vault/note'; test ! -e vault/note
        layers "encrypt = ['$PWD/vault']" "password_command = 'echo secret'"
        run cat vault/note"#)
        => "plain\n";
}
