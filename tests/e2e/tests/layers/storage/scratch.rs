//! Tests of `--scratch` and `afield changes`.

use super::{EMBEDDED_USER, TCP_USER, differential, transcript};

#[test]
fn changes_are_listed_and_selected() {
    let script = r#"
        mkdir old; echo one | tee edited opened old/file > mode
        job sh -c 'echo two >> edited; : >> opened; chmod 600 mode; rm -r old; mkdir new; echo a > new/a; echo b > new/b'
        changes; changes --diff edited mode; changes --json edited | tr -d ' \n'; echo
        $afield changes --keep new/a; $afield changes --discard old mode
        $afield changes --keep mistyped || echo $?
        echo later | tee opened > new/a
        job cat opened new/a new/b old/file; ls new; changes"#;
    let expected = r#"
        changed ./edited
        changed ./mode
        added   ./new/
        added   ./new/a
        added   ./new/b
        removed ./old/
        removed ./old/file
        changed ./edited
        --- ./edited
        +++ ./edited
        @@ -1 +1,2 @@
         one
        +two
        changed ./mode
        mode 100644 -> 100600
        contents are equal
        [{"change":"changed","conflict":null,"path":"./edited","type":"file"}]
        afield: kept 2 changes
        afield: discarded 3 changes
        afield: the scratch layer has no change at or below ./mistyped; `afield changes` lists them
        125
        later
        later
        b
        one
        a
        changed ./edited
        added   ./new/b"#;
    transcript(EMBEDDED_USER, &[], script, expected);
}

#[test]
fn a_selection_follows_replaced_links_and_renamed_files() {
    let script = r#"
        mkdir target; ln -s target link; echo home | tee target/file > old; ln old other
        job sh -c 'rm link; mkdir link; echo job | tee link/file > target/file; mv old new; echo job > new'
        changes --keep link/file new; grep . link/file target/file other; test new -ef other
        changes --keep; echo *"#;
    let expected = "
        link/file:job
        target/file:home
        other:job
        link new other target";
    transcript(EMBEDDED_USER, &[], script, expected);
}

#[test]
fn a_layer_in_use_is_reported_as_such() {
    let script = r#"
        LAYERS='--scratch-dir layer'; job true
        exec 3< layer/format; flock 3; { job true || :; } 2>&1 3<&- | cut -d';' -f1"#;
    transcript(
        EMBEDDED_USER,
        &[],
        script,
        "afield: the scratch layer in ./layer is in use",
    );
}

#[test]
fn conflicts_are_refused() {
    let script = r#"
        mkdir directory swapped elsewhere; echo base | tee edited removed vanished > fine
        job sh -c 'echo job | tee created edited vanished swapped/file > fine; rm -r removed directory'
        echo home | tee created edited removed > directory/new; touch -r fine edited
        rm -r vanished swapped; ln -s elsewhere swapped; before=$(state)
        $afield changes --keep || echo $?
        diff <(echo "$before") <(state)
        changes --discard created; changes --keep --force; grep -r . | sort"#;
    let expected = "
        afield: nothing was applied, because some files have also changed at home:
          ./created: created at home
          ./directory: has new entries at home
          ./edited: changed at home
          ./removed: changed at home
          ./swapped: changed at home
          ./vanished: removed at home
        Compare them with `afield changes --diff PATH`. To keep both versions, copy home's elsewhere, then use
        `--keep --force PATH`. `--discard PATH` deletes the job's version.
        1
        created:home
        directory/new:home
        edited:job
        fine:job
        swapped/file:job
        vanished:job";
    transcript(EMBEDDED_USER, &[], script, expected);
}

#[test]
fn only_the_given_path_is_covered() {
    let script = r#"
        mkdir held; echo data > held/old; LAYERS="--scratch=held --scratch-dir $HOME/layer"
        job sh -c 'echo data | tee direct > moved; mv moved held; mv held/old .; test ! -e ~/layer; echo * held/*'
        echo * held/*; changes; changes --scratch-dir ~/layer"#;
    let expected = "
        direct held old held/moved
        direct held old held/old
        added   ./held/moved
        removed ./held/old";
    transcript(EMBEDDED_USER, &[], script, expected);
}

#[test]
fn a_user_can_try_an_installation() {
    let script = r#"
        job sh -c 'install -D /bin/echo /usr/local/afield-test/echo; /usr/local/afield-test/echo installed
            mkdir /usr/afield-test || chmod 755 /usr || echo denied' 2> /dev/null
        changes; $afield changes --keep 2>&1 | head -n 2; test ! -e /usr/local/afield-test"#;
    let expected = "
        installed
        denied
        added   /usr/local/afield-test/
        added   /usr/local/afield-test/echo
        afield: nothing was applied, because some files cannot be written:
          /usr/local";
    transcript(EMBEDDED_USER, &[], script, expected);
}

/// `afield changes --keep` can be run again after a crash. Each round of the test kills the command at a
/// different file-changing system call.
#[test]
fn keep_is_repeatable_after_a_crash() {
    let script = r#"
        setup() { rm -rf t; mkdir -p t/{dir,tree}; echo data | tee t/{a,b,c,file,one,dir/x} > t/tree/x; ln t/{one,two}; }
        work='cd t; echo more | tee -a a >> one; mv b d; chmod 600 c; mv tree moved; rm -r dir file; mkdir file; ln a dir'
        result() { { find t -printf '%p %M %n\n'; grep -r . t; } | sort; }
        setup; sh -c "$work"; expected=$(result)
        for call in renameat,renameat2 linkat unlinkat ftruncate utimensat; do
            for ((n = 1; ; n += SCALE > 1 ? 1 : 8)); do
                setup; job sh -c "$work"
                if (strace -o /dev/null -e inject=$call:signal=KILL:when=$n $afield changes --keep; exit) 2> /dev/null; then break; fi
                changes --keep; changes; diff <(echo "$expected") <(result)
            done
            ((n > 1))
        done"#;
    transcript(TCP_USER, &["strace"], script, "");
}

afield_e2e::cases! {
    // The directory is merged with its copy, and the node has cached it.
    changes_at_home_are_seen: differential(
        r#"echo old | tee edited > removed
        coproc job sh -c 'touch own; cat edited new > /dev/null 2>&1; echo *; read line; echo * $(cat edited new)'
        exec 3<&"${COPROC[0]}"; head -n 1 <&3; echo new | tee edited > new; rm removed; echo >&"${COPROC[1]}"; cat <&3
        wait; changes --keep"#
    );
    the_command_is_found_in_the_layer: differential(
        r#"mkdir first second; cp /bin/false first/tool; PATH=first:$PWD/second:$PATH
        job sh -c 'rm first/tool; cp /bin/echo second/tool; echo "echo script \$1" | tee first/text > first/script'
        job chmod +x first/script; job tool found; job second/tool by path; job script argument
        for name in missing text; do job $name 2> /dev/null || echo $?; done; changes --keep"#
    );
    store_on_another_file_system: differential(
        r#"store=$(mktemp -d -p /dev/shm); trap 'rm -rf $store' EXIT; LAYERS="--scratch-dir $store"
        mkdir d; echo data > d/old; truncate -s 1M sparse
        job sh -c 'echo end >> sparse; mv d e; echo new > e/new; ln e/old link; stat -c %d . * e/* | uniq | wc -l'
        changes --keep $LAYERS"#
    );
    own_changes_are_notified: differential(
        r#"mkdir d; job sh -c 'inotifywait -e create d 2>&1 | { read a; read b; touch d/new; cat; }'; changes --keep"#
    ).tools(&["inotifywait"]);
}
