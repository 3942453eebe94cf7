# Scenarios for `afield changes`, one function each. A scenario that passes prints nothing.

said() { grep -q -- "$1" ~/messages || { cat ~/messages; false; }; }
files() { find . -type d -printf '%p %i %M\n' -o -printf '%p %i %M %n %T@ ' -exec cksum {} \; | sort; }
contents() { grep -r . "$@" | sort | xargs; }

# fails STATUS TEXT OPTION...: the command fails with this message, and leaves all files as they were.
fails() {
    local before status=0
    before=$(files)
    $afield changes "${@:3}" 2> ~/messages || status=$?
    said "$2"; equal $status "$1"; equal "$(files)" "$before"
}

dry_run_changes_nothing() {
    echo a > old; job sh -c 'mv old new; echo b > other'; before=$(state; changes)
    equal "$(changes --keep --dry-run new | xargs)" "added $PWD/new removed $PWD/old"
    equal "$(changes --discard --dry-run | wc -l)" 3
    equal "$(state; changes)" "$before"
    touch other; fails 1 'other: created at home' --keep --dry-run
}

renames_are_discarded_whole() {
    mkdir -p tree/empty; for name in plain edited copied back log tree/file; do echo $name > $name; done
    before=$(files)
    job sh -c 'mv plain a; mv edited b; sed -i s/e/E/ b; cp -p copied c; rm copied; mv tree d; mv back e
        mv log log.1; echo new > log'
    fails 125 "$PWD/log$" --discard log.1
    changes --discard a b c d back log log.1
    changes; changes --keep; equal "$(files)" "$before"
}

renames_are_kept_whole() {
    mkdir -p tree/empty; for name in draft log tree/file; do echo $name > $name; done; ln log shared
    job sh -c 'mv draft report; mv tree moved; mv log log.1; echo new | tee log > later'
    changes --keep moved log; test log.1 -ef shared

    echo home | tee report >> draft
    fails 1 'draft: changed at home' --keep --force report
    changes --keep --force report draft
    equal "$(contents)" 'log.1:log log:new moved/file:tree/file report:draft report:home shared:log'
    equal "$(changes)" "added   $PWD/later"
}

renames_are_followed_through_edits() {
    mkdir tree; echo old | tee a b c d e > tree/file; before=$(files)
    edit() {
        job sh -ec 'mv b y; mv c C; sed -i s/old/new/ a y tree/file; sed -i.bak s/old/new/ C d e; rm d.bak'
        job sh -ec 'mv y B; mv tree moved; mv a t; mv t A; mv d t; mv t D; mv e E; rm *.bak'
    }

    edit; changes --discard A B C D E moved
    changes; changes --keep; equal "$(files)" "$before"

    # A shared temporary name does not join two renames.
    edit; changes --keep a b c e tree
    equal "$(contents)" 'A:new B:new C:new E:new d:old moved/file:new'
}

open_files_are_conflicts() {
    echo old | tee written removed > read
    job sh -c 'echo new | tee written > read; rm removed'
    exec 3>> written 4<> removed 5< read
    fails 1 'written: open for writing at home by process' --keep; said 'removed: open'
    exec 3>&- 4>&-

    # The agent holds the files of a job.
    coproc { LAYERS= job sh -c 'exec 3>> written; echo; read line'; }
    read -u "${COPROC[0]}"; fails 1 'written: open for writing' --keep
    echo >&"${COPROC[1]}"; wait
    changes --keep; equal "$(contents)" 'read:new written:new'
}

make_notices_edits() {
    mkdir src out; echo 1 > src/a; printf 'out/a: src/a\n\t(cat src/a; head -c 1 /dev/zero) > out/a\n' > Makefile
    built() { make -s; equal "$(head -n 1 out/a)" "$1"; }
    # File times advance in ticks.
    tick() { touch ~/then; until touch ~/now; [ ~/now -nt ~/then ]; do :; done; }

    job sed -i s/1/2/ src/a; tick; built 1; changes --keep; built 2

    # The job's own results stay up to date.
    tick; job sh -c 'echo 3 > src/a; make -s'; changes --keep; make -q

    # They do not hide a later edit at home.
    job make -sB; tick; echo 4 > src/a; changes --keep; built 4
}

two_layers_are_kept_at_once() {
    for x in a b; do LAYERS="--scratch-dir $HOME/$x" job sh -c "mkdir new; echo $x | tee $x > new/$x"; done
    # The first command stops once it has prepared its files.
    exec 3< <(strace -f -o /dev/stdout -e fdatasync -e inject=fdatasync:signal=STOP:when=2 \
        $afield changes --keep --scratch-dir ~/a 2> ~/first)
    while read -u 3 pid event; [[ $event != *stopped* ]]; do test -n "$pid"; done
    changes --keep --scratch-dir ~/b
    kill -CONT "$pid"; equal "$(grep -c 'exited with 0' <&3)" 1
    equal "$(contents)" 'a:a b:b new/a:a new/b:b'
}

# Stops --keep, as process $pid, when it has emptied a file.
stop_a_rewrite() {
    echo old > file; ln file link; job sh -c 'echo new > file'
    exec 3< <(strace -f -o /dev/stdout -P "$PWD/file" -P "$PWD/link" -e ftruncate -e inject=ftruncate:signal=STOP:when=1 $afield changes --keep 2> ~/first || :)
    while read -u 3 pid event; [[ $event != *stopped* ]]; do test -n "$pid"; done
}

a_lapsed_lease_is_reported() {
    stop_a_rewrite
    # Linux ends the lease after 45 seconds.
    echo late >> link
    kill -CONT "$pid"; equal "$(grep -c 'exited with 125' <&3)" 1
    cp ~/first ~/messages; said 'may have lost a write'
}

a_writer_waits_for_a_rewrite() {
    stop_a_rewrite
    echo late >> link &
    await eval 'grep -q BREAKING /proc/"$pid"/fdinfo/* || ! kill -0 $! 2> /dev/null'
    kill -CONT "$pid"; wait $!; equal "$(grep -c 'exited with 0' <&3)" 1
    equal "$(xargs < file)" 'new late'
}

a_file_in_use_is_rewritten_only_by_force() {
    echo old > file; ln file link; job sh -c 'echo new | tee other > file'
    exec 3< link
    fails 125 'must be rewritten in place.*it is open.*--force' --keep
    changes --keep --force file; changes --keep
    equal "$(cat - other <&3 | xargs)" 'new new'
}

any_hard_link_names_a_change() {
    echo old > file; ln file link
    for name in file link; do
        job sh -c 'echo discarded > file; echo other > other'; changes --discard $name
        equal "$(job cat file)" "$(cat file)"
        job sh -c "echo $name > file"; changes --keep $name
        equal "$(cat file link | xargs) $(changes | wc -l)" "$name $name 1"
    done
}

a_file_that_is_replaced_during_the_wait_is_a_conflict() {
    echo old > file; ln file link; job sh -c 'echo new > file'
    exec 4< link
    exec 3< <(exec 4<&-; strace -o /dev/stdout -e fcntl $afield changes --keep 2> ~/messages || :)
    while read -u 3 event; [[ $event != *F_SETLEASE,\ F_WRLCK*EAGAIN* ]]; do test -n "$event"; done

    sed -i s/old/edited/ file link; exec 4<&-
    equal "$(grep -c 'exited with 1 ' <&3)" 1
    # The layer has the job's version under one of the names, since a write does not say which it has used.
    equal "$(cat file link | xargs), $(job cat file link | sort | xargs)" 'edited edited, edited new'
}

read_only_directories_survive_a_kill() {
    mkdir -p sealed/gone; echo old | tee sealed/gone/file > sealed/file; chmod -R a-w sealed
    job sh -c 'chmod -R u+w sealed; mv sealed/gone sealed/moved; echo new > sealed/file; chmod -R a-w sealed'
    for n in 1 2 3 5 8 13; do
        (strace -o /dev/null -e inject=renameat2:signal=KILL:when=$n $afield changes --keep; exit) 2> /dev/null || :
    done
    changes --keep; find sealed -perm /222; chmod -R u+w sealed
    equal "$(contents)" 'sealed/file:new sealed/moved/file:old'
}

# As on NFS, where renameat2 accepts no flags.
plain_renames_suffice() {
    mkdir tree; echo old | tee edited log tree/file > file
    job sh -c 'mv log log.1; rm -r tree file; mkdir file; echo new | tee edited log tree > file/x'
    plain="strace -o /dev/null -e inject=renameat2:error=EINVAL"
    for n in 3 5 7 9; do afield="$plain -e inject=renameat:error=EIO:when=$n $afield" fails 125 'nothing was applied' --keep; done
    afield="$plain $afield" changes --keep
    equal "$(contents)" 'edited:new file/x:new log.1:old log:new tree:new'
}

# small_disk DIRECTORY: mounts 1 MiB there, and runs the function `inside` with the embedded node.
small_disk() {
    mkdir "$1"
    BASH_ENV=$HELPERS unshare -Urm bash -euc "$(declare -f; declare -p afield LAYERS)
        AF='$afield run --' XDG_CONFIG_HOME=~/unconfigured; trap '$afield agent stop &> /dev/null' EXIT
        mount -t tmpfs -o size=1m none $1; inside"
}

# The directories of a container's image cannot be renamed.
overlayfs_is_rolled_back() {
    inside() {
        cd disk; mkdir -p lower/tree upper work merged; echo old | tee lower/{edited,mode} > lower/tree/file
        mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work,userxattr none merged; cd merged
        job sh -c 'mv tree moved; chmod 600 mode; echo new > edited'
        strace -o /dev/null -e inject=renameat2:error=EIO:when=4 $afield changes --keep 2> ~/messages || :
        said 'nothing was applied'; equal "$(contents)" 'edited:old mode:old tree/file:old'
        changes --keep; equal "$(contents)" 'edited:new mode:old moved/file:old'
    }
    small_disk disk
}

a_full_disk_changes_nothing() {
    inside() {
        cd disk; echo old | tee a linked removed > z; ln linked other
        job sh -c 'echo new > a; rm removed; head -c 2M /dev/zero | tee linked > z'
        fails 125 'z: No space' --keep; changes --discard z
        fails 125 'linked: No space' --keep; changes --discard linked
        changes --keep; equal "$(contents)" 'a:new linked:old other:old z:old'
    }
    small_disk disk
}

a_full_layer_can_be_trimmed() {
    inside() {
        LAYERS="--scratch-dir $HOME/disk/layer"; echo old | tee first second > large
        fill() { job sh -c "echo new > $1; ! cat /dev/zero > $2" 2> /dev/null; }
        fill first large; changes $LAYERS --discard large
        # A layer of release 0.1 has no reserve.
        fill second added; rm ~/disk/layer/layer/reserve; cat /dev/zero > ~/disk/other 2> /dev/null || :
        changes $LAYERS --discard added
        fill third large; changes $LAYERS --keep first second third
        equal "$(contents)" 'first:new large:old second:new third:new'
    }
    small_disk ~/disk
}

encrypted_files_stay_readable() {
    initialize vault; long=$(printf %0200d 0)
    direct() { LAYERS="--encrypt vault --password-file $HOME/password ${2-}" job sh -ec "cd vault; $1"; }
    held() { direct "$1" --scratch; }

    # Home recreates a directory to which a job has added a file.
    direct 'mkdir out'; held 'echo job > out/a'; direct 'rm -r out; mkdir out; echo home > out/b'
    fails 1 'created at home' --keep; fails 1 'no job has seen' --keep --force
    equal "$(held 'cat out/a')" job
    direct 'mv out other'; changes --keep --force

    # The reverse.
    held 'rm -r other; mkdir other; echo job > other/c'; direct 'echo home > other/d'
    fails 1 'has new entries' --keep; fails 1 'no job has seen' --keep --force
    direct 'mv other/d .'; changes --keep

    # One file brings along its directory's IV and its long name.
    held "mkdir new; echo job > new/$long"
    changes --keep "$(changes | grep -o '/.*longname\.[^.]*$')"
    equal "$(direct 'grep -r . | sort | xargs')" "d:home new/$long:job other/c:job out/a:job"
}
