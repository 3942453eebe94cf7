# Scenarios for the preset of restricted nodes in tests/restricted.rs, one function each.

export GIT_{AUTHOR,COMMITTER}_{NAME=test,EMAIL=test@example.org}
unset GOCACHE CCACHE_DIR PYTHONDONTWRITEBYTECODE

# Runs a script on the node, and at home in a spread job. It must succeed without a message.
quietly() {
    for spread in '' --spread; do
        afield run $spread --on node sh -ec "$1" 2> ~/messages || echo failed >> ~/messages
        cat ~/messages; test ! -s ~/messages
    done
}

own_caches() {
    echo 'module a' > go.mod; echo 'package a' > a.go; mkdir c ~/ccache; echo 'int a;' > c/a.c
    export CCACHE_DIR=~/ccache; cache=${XDG_CACHE_HOME:-~/.cache}
    quietly 'go build; ccache cc -c c/a.c; ccache --print-stats > statistics'
    grep -P 'cache_hit\t1' statistics; test -z "$(ls ~/ccache)" -a ! -e $cache/go-build

    own=$(afield run --on node printenv XDG_CACHE_HOME)
    (cd c; fails 'No such file' afield run --on node ls $own)
    afield node allow node --write ~/ccache
    test $(afield run --on node printenv CCACHE_DIR) = ~/ccache
}

outer_repositories() {
    git init -q main; git -C main commit -q --allow-empty -m first; git -C main worktree add -q ../linked
    git -C main -c protocol.file.allow=always submodule -q add "$PWD/main" module
    for tree in linked main/module; do
        (cd $tree; quietly 'git describe --always --dirty; git status -s')
    done

    (cd linked; fails 'No such file' afield run --on node cat ../main/.gitmodules)
    (cd linked; fails Read-only afield run --on node touch ../main/.git/worktrees/linked/commondir)
    mkdir copy; cp linked/.git copy; cd copy
    fails 'not a git repository' afield run --on node git describe --always
}

virtual_environments() {
    library=$(/usr/bin/python3 -c 'import os; print(os.path.dirname(os.__file__))')
    mkdir -p ~/python/{bin,lib}; cp /usr/bin/python3 ~/python/bin; ln -s $library ~/python/lib
    ~/python/bin/python3 -m venv --without-pip .venv ~/environment
    for packages in {.venv,~/environment}/lib/*/site-packages; do touch $packages/installed.py; done

    quietly '.venv/bin/python -c "import installed"'
    mkdir ~/.ssh/bin; echo "home = $HOME/.ssh/bin" > .venv/pyvenv.cfg
    fails 'No such file' afield run --on node ls ~/.ssh/bin
    PATH=~/environment/bin:$PATH quietly 'python -c "import installed"'
}

grouped_denials() {
    export sdk="$HOME/Ada's sdk"; mkdir -p "$sdk/sub"; touch ~/{1..9}; afield node allow node --read "$sdk"
    write() { afield run --on node sh -c 'touch "$sdk/a" "$sdk/b" "$sdk/sub/c" 2> /dev/null'; }
    fails 'may not write' write; test $(echo "$out" | grep -c ^afield:) = 1
    eval "$(echo "$out" | cut -sd'`' -f2)"; write

    fails 'further entries' afield run --on node sh -c 'cat "$@" 2> /dev/null' - ~/{1..9}
    test $(echo "$out" | grep -c ^afield:) = 4
    fails 'own files' afield node allow node --write $XDG_CONFIG_HOME/afield
    fails 'no node named' afield node allow other --read ~/1
}

user_packages() {
    packages=$(/usr/bin/python3 -m site --user-site || :); mkdir -p $packages ~/.local/lib/other ~/library ~/bin
    touch $packages/installed.py; quietly '/usr/bin/python3 -c "import installed"'
    fails 'No such file' afield run --on node ls ~/.local/lib/other

    /usr/bin/python3 -m venv --without-pip ~/environment; ln -s ~/environment/bin/python planted
    printf '#!%s\nimport sys; print(sys.prefix)' ~/environment/bin/python > ~/environment/bin/tool
    chmod +x ~/environment/bin/tool; ln -s ~/environment/bin/tool ~/bin; cp /bin/true ~/library
    for spread in '' --spread; do
        test $(afield run $spread --on node ~/environment/bin/python ~/environment/bin/tool) = ~/environment
        test $(PATH=~/bin:$PATH afield run $spread --on node tool) = ~/environment
        fails 'No such file' afield run $spread --on node ./planted -c pass
        fails "--read $HOME/library" afield run $spread --on node ~/library/true
    done
    PYTHONPATH=~/library afield run --spread --on node true 2>&1 | grep -F -- "--read $HOME/library"
}

global_git_settings() {
    unset GIT_CONFIG_GLOBAL; git init -q; touch ignored; echo ignored > ~/'my "list"'; echo '* mark' > ~/attributes
    git config --global core.excludesFile '~/my "list"'; git config --global include.path included
    git config --file ~/included core.attributesFile ~/attributes; git config --global github.token secret
    for spread in '' --spread; do
        afield run $spread --on node sh -c 'git status -s; git check-attr -a ignored; git config github.token
            grep secret $GIT_CONFIG_GLOBAL; echo >> $GIT_CONFIG_GLOBAL && echo changed; :' > ~/output
        test "$(cat ~/output)" = 'ignored: mark: set'
    done

    git config core.excludesFile /dev/null
    test "$(afield run --on node git status -s)" = '?? ignored'
    afield node allow node --read ~/.gitconfig
    test $(afield run --on node git config github.token) = secret
}

shared_target() {
    export CARGO_TARGET_DIR=~/target; mkdir ~/target; touch Cargo.toml
    build() { afield run "$@" --on node sh -c 'echo built >> $CARGO_TARGET_DIR/program'; }
    fails 'with `--write`' build; fails "--write $HOME/target" build --spread; test ! -e ~/target/program
    afield node allow node --write ~/target; build; build --spread
    test $(wc -l < ~/target/program) = 2
}

advice() {
    mkdir ~/out ~/settings; echo 1 | tee ~/file > ~/settings/file
    afield node allow node --write ~/file --write ~/settings/file --write ~/new | grep 'new, .*--spread'
    for spread in '' --spread; do
        run() { afield run $spread --on node "$@"; }
        fails '--write' run sh -c 'echo > ~/out/result'
        fails "--write $HOME/settings\`" run sed -i s/1/2/ ~/settings/file
        fails "write \"$HOME\", which" run sed -i s/1/2/ ~/file; [[ $out != *--write* ]]
        fails 'other programs trust' run mkdir ~/.cargo; [[ $out != *--write* ]]
    done
    fails 'may hold credentials' afield run --on node cat ~/.ssh/id; [[ $out != *--read* ]]
    fails 'create it before' afield run --spread --on node sh -c 'echo > ~/new'
}

leftovers() {
    # Programs on the node see other temporary directories.
    export AFIELD_STAY=sh,mkdir,chmod,ln,mkfifo,truncate,tee
    export name=left-$$-$RANDOM; shared=(/tmp /var/tmp /dev/shm $TMPDIR)
    trap 'for directory in "${shared[@]}"; do rm -rf $directory/$name; done' EXIT
    afield run --spread --on node sh -ec 'for directory; do
        mkdir -p $directory/$name/sub; cd $directory/$name; echo data > sub/file; chmod 750 sub/file
        ln -s ~/.ssh/id link; mkfifo fifo; truncate -s 1G sparse; echo end >> sparse; done' - "${shared[@]}" 2> ~/messages
    cat ~/messages; test ! -s ~/messages
    for directory in "${shared[@]}"; do
        cd $directory/$name; test "$(cat sub/file) $(stat -c %a sub/file) $(tail -c 4 sparse)" = 'data 750 end'
        test -L link -a $(stat -c %b sparse) -lt 100000; cd - > /dev/null
    done

    # Neither an existing name nor one of afield's is taken.
    echo old > $TMPDIR/existing
    afield run --spread --on node sh -c 'echo new | tee "$0"/existing > "$0"/afield-reserved' $TMPDIR 2>&1 | grep 'version is in'
    test "$(cat $TMPDIR/existing $TMPDIR/afield-saved-*/{existing,afield-reserved} | xargs)" = 'old new new'
    test ! -e $TMPDIR/afield-reserved; rm -r $TMPDIR/{existing,afield-saved-*}
}

late_leftovers() {
    export AFIELD_STAY=sh; mkfifo go
    afield run --spread --on node sh -c 'echo one > $0/log; echo done > $0/finished
        { read _ < go; echo two >> $0/log; echo late > $0/new; } > /dev/null 2>&1 &' $TMPDIR
    rm $TMPDIR/finished; echo > go
    timeout 60 sh -c 'until test -e $TMPDIR/new; do sleep 0.02; done'
    test "$(cat $TMPDIR/{log,afield-saved-*/*,new} | xargs)" = 'one one two late' -a ! -e $TMPDIR/finished

    afield run --spread --on node sh -c 'echo kept > $0/killed; echo > go; read _ < go' $TMPDIR &
    read _ < go; kill -KILL $!
    timeout 60 sh -c 'until grep -qs kept $TMPDIR/killed; do sleep 0.02; done'

    # The supervisor is killed between copying a file and naming it.
    strace -o trace -e renameat2 -e inject=renameat2:signal=KILL afield run --spread --on node sh -c 'echo kept > $0/copied' $TMPDIR || :
    grep 'afield-saved.*/copied.* = ?' trace
    timeout 60 sh -c 'until grep -qs kept $TMPDIR/copied; do sleep 0.02; done'
    rm -rf $TMPDIR/{log,new,killed,copied,afield-saved-*}
}

lost_leftovers() {
    export AFIELD_STAY=sh,mkdir,chmod; status=0
    afield run --spread --on node sh -c 'cd $0; mkdir closed; echo kept > closed/file; chmod 0 closed/file closed' $TMPDIR
    test "$(stat -c '%a %s' $TMPDIR/closed/file)" = '0 5'

    afield run --spread --on node mkdir -p $TMPDIR/deep$(printf /%s {1..130}) 2> messages || status=$?
    test $status = 125; grep 'are lost: "deep"' messages; rm -rf $TMPDIR/{closed,deep}

    # The job does not start without the process that saves late files.
    strace -o trace -e memfd_create afield run --spread --on node sh -c :
    call=$(grep ^memfd_create trace | grep -n -m 1 delayed | cut -d : -f 1); status=0
    strace -o trace -e inject=memfd_create:error=ENOMEM:when=$call afield run --spread --on node mkdir started 2> messages || status=$?
    test $status = 125 -a ! -e started; grep 'saves temporary files' messages
}
