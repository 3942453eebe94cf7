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
        cd $AFIELD_RUNTIME_DIR/job-*; test ! -e 0' - $settings
    test -z "$(find . -name '*.untrusted-*')"
}

new_repositories() {
    git init -q
    fails 'set `hooks = true`' afield run --on node git init new
    afield run --on node sh -exc 'refused() { if "$@"; then exit 1; fi; }
        refused git init --bare bare
        mkdir -p a/b/objects a/b/refs a/c; touch a/c/HEAD; refused mkdir a/.hg
        refused mv a/c/HEAD a/b; refused ln a/c/HEAD a/b; refused ln -s x a/c/commondir
        refused ln -s config .git/COMMIT_EDITMSG; ln -s config link; refused mv link .git/COMMIT_EDITMSG'
    test "$(git -C bare rev-parse --absolute-git-dir)" = "$PWD/.git"

    git config core.hooksPath absent/hooks; mkdir ~/hooks
    fails 'it is now called' afield run --spread --on node sh -c \
        'git init -q one; chmod 555 one; git init -q --bare two; ln -s ~ absent'
    for directory in one one/.git.* two; do test "$(git -C $directory rev-parse --absolute-git-dir)" = "$PWD/.git"; done
    test ! -e absent -a -d ~/hooks

    afield run --spread --on node sh -c 'sleep 600 & echo $! > pid' > messages 2>&1
    kill $(cat pid); grep 'outlives the job' messages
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
