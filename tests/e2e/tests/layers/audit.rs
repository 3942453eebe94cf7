//! Tests of the log of file accesses that `--audit` writes.

use afield_e2e::write_files;

use crate::common::transcript::transcripts;

/// Shell prelude that creates the directory `d` and defines the function `show`. That function prints the
/// audit log's entries for files in `d`.
const SHOW: &str = concat!(
    write_files!("layers/", "show_audit.py"),
    "show() { python3 show_audit.py | sort; }
    mkdir d"
);

transcripts! {
    each_use_is_listed_once_even_with_warm_caches: &format!(r#"{SHOW}
        seq 99999 > d/in; touch d/seen d/unused
        job='cat d/in d/in; ls d; stat d/seen; head d/none; cp d/in d/out; cksum d/out; rm d/out'
        run sh -c "$job" &> /dev/null
        for round in 1 2; do run --audit log sh -c "$job" &> /dev/null; show; done"#)
        => &"in read cat\nnone missing head\nout read cksum\nout remove rm\nout write cp\nseen found stat\n".repeat(2);

    refusals_and_odd_names_are_listed: &format!(r#"{SHOW}
        touch d/ro d/secret d/$'x\n\xff'
        run --audit log --read-only d/ro --hide d/secret sh -c 'cat d/secret d/x*; tee d/ro log < /dev/null; :' 2> /dev/null
        show"#)
        => "ro denied tee\nsecret missing cat\nx\\n\\udcff read cat\n";
}
