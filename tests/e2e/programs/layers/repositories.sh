# Scenarios for tests/repositories.rs, one function each.

export GIT_{AUTHOR,COMMITTER}_{NAME=test,EMAIL=test@example.org} HGUSER=test

# Builds a working tree with every kind of setting. Those in $absent have a writable parent.
prepare() {
    git init -q ~/library; git -C ~/library commit -q --allow-empty -m first
    git init -q; git -c protocol.file.allow=always submodule -q add ~/library third/objects; git commit -qm first
    git worktree add -q linked; git init -q deep/nested; git init -q --bare bare
    git init -q --separate-git-dir separate split; git init -q $'\xff'

    mkdir -p tools/hooks .hg .jj/repo deep/nested/checks; touch tools/{symbolic,hard,second,check.py,dotfile}
    ln -s ../../tools/symbolic .git/hooks/pre-push; ln tools/hard .git/hooks/post-merge
    ln -s "$PWD/tools/dotfile" ~/.gitconfig; ln -s tools alias
    printf '[core]\nhooksPath = alias/hooks\n[includeIf "onbranch:x"]\npath = second\n' > tools/first
    git config include.path ../tools/first; git config --add include.path ../local.config
    git -C deep/nested config core.hooksPath checks; git -C split config core.hooksPath missing
    echo '%include ../tools/hgrc' > .hg/hgrc; printf '[hooks]\nupdate = python:tools/check.py:run\n' > tools/hgrc

    settings=$(echo {.git,.git/modules/third/objects,deep/nested/.git,bare,separate,$'\xff'/.git}/{config,hooks/update} \
        .git/{commondir,rebase-merge,worktrees/linked/{config.worktree,commondir}} {linked,split,third/objects}/.git \
        tools/{symbolic,hard,first,second,hgrc,check.py,dotfile,hooks/update} deep/nested/checks/update \
        .hg/{hgrc,sharedpath} .jj/{workspace-config.toml,repo/config.toml,repo/config-id})
    absent='local.config split/missing tools/.git tools/.hg tools/.jj'
}

existing_settings() {
    prepare
    afield run --on node python3 change.py $settings $absent tools/.GIT
    afield run --spread --on node sh -ec 'python3 change.py "$@"
        cd $AFIELD_RUNTIME_DIR/job-*; test ! -e 0' - $settings $absent tools/.GIT
}

new_repositories() {
    git init -q; git config core.hooksPath absent/hooks
    for spread in '' --spread; do
        fails 'set `hooks = true`' afield run $spread --on node git init new
        afield run $spread --on node sh -exc 'refused() { if "$@"; then exit 1; fi; }
            refused git init --bare bare
            mkdir -p a/b/objects a/b/refs a/c; touch a/c/HEAD; refused mkdir a/.hg/
            refused mv a/c/HEAD a/b; refused ln a/c/HEAD a/b; refused ln -s x a/c/commondir
            refused python3 -c "import socket; socket.socket(socket.AF_UNIX).bind(\"a/c/commondir\")"
            ln -s .git a/dangling; refused touch a/dangling; refused mkdir /proc/self/cwd/a/.jj
            refused ln -s a absent; refused mv a absent; refused mkdir -p absent/hooks
            refused ln -s config .git/COMMIT_EDITMSG; ln -s config link; refused mv link .git/COMMIT_EDITMSG'
        test "$(git -C bare rev-parse --absolute-git-dir)" = "$PWD/.git"
        rm -r a absent bare link new
    done
}

during_and_after_a_job() {
    mkfifo ready go result
    afield run --spread --on node sh -c ': > ready; : < go; ! touch mine/.git/hooks/update &&
        ! echo "[a]" >> mine/.git/config && ! ln mine/.git/config other' &
    : < ready; git init -q mine; : > go; wait $!
    test -f mine/.git/HEAD

    afield run --spread --on node sh -c '(: < go; mkdir late; git init late; echo $? > result) & : > ready; wait' &
    : < ready; kill -KILL $!; wait $! || :
    : > go; test $(cat result) != 0 -a -d late -a ! -e late/.git
}

ordinary_work() {
    prepare; rm -r .hg; hg init mercurial
    build='mkdir -p out/hooks out/objects; touch out/config out/HEAD out/.gitignore tools/new
        ln out/config deep/new; rm -r out deep/new tools/new; git describe --always --dirty; git status -s'
    afield run --spread --on node sh -ec "$build" 2> ~/messages
    test ! -s ~/messages

    rm ~/.gitconfig
    afield run --on node sh -ec "$build"'
        for tree in . linked third/objects; do
            (cd $tree; date > file; git add file; git commit -qm second; git checkout -qb config/$(basename $PWD))
        done
        cd mercurial; date > file; hg commit -Am first' 2> ~/messages
    test -z "$(grep 'may not write' ~/messages)"
}

exceptions() {
    git init -q; git config core.hooksPath .
    grant "write = ['$PWD/.git', '$PWD/.git/config']"
    afield run --on node sh -ec 'git config a.b c; touch output'
    for hook in .git/hooks/update pre-commit; do fails Read-only afield run --on node touch $hook; done

    grant 'hooks = true'
    afield run --on node git init -q one; afield run --spread --on node git init -q two
    test -d one/.git -a -d two/.git
}
