# The functions from `pairs` on are tests.
umask 077
top=$PWD
export XDG_CACHE_HOME=$top/h/cache XDG_STATE_HOME=$top/h/state
declare -A place

lend() { invite --options priority=normal,volumes=yes; afield node add big - < line >&2; }
run() { afield run --on big "$@"; }
fails() { if "$@"; then return 1; fi; }
volumes() { afield node volumes big "$@"; }
pieces() { find "${place[contents]}" -type f -regex ".*/$key/../[0-9a-f]*" ! -name "$hashed" | wc -l; }
hashed=$(printf %062d 0)

# Sets $key to the name of this home's directories on a node.
find_key() {
    lend
    run --node-volume v true
    key=$(ls n/.local/share/afield/volumes | grep -E '^[0-9a-f]{64}$')
    afield node remove big; afield agent stop --force; kill $node; wait $node || :
}

# The user's files, whose names resemble afield's.
others() {
    echo total programs inputs python/sitecustomize.py mail/inbox/letter dump.2024/tables ssh-notes node-1 sessions/session.1 \
        removed/stale-reads/notes undelivered/mine/abc.lock objects/ab/$hashed $key/{total,ab/notes,photos/data/one} \
        afield-jobs-$UID/{$key,mine}/{jobs,kept}/results/one
}

# Puts afield's directories where `place` says, among the user's files.
configure() {
    local directory file
    for directory in "${place[@]}"; do
        mkdir -p "$directory"
        (
            set +x; cd "$directory"
            mkdir -p $(dirname $(others))
            for file in $(others); do echo "the user's" > $file; done
            touch -d '40 days ago' $(others) $(dirname $(others))
        )
    done
    export AFIELD_RUNTIME_DIR=${place[runtime]} XDG_STATE_HOME=${place[state]%/afield} AFIELD_FILES_ASKED=${place[records]}/asked
    there="env HOME=$top/n XDG_CONFIG_HOME=$top/n XDG_CACHE_HOME=$top/n/cache TMPDIR=${place[temporary]}"
    there+=" AFIELD_CONTENTS_DIRECTORY=${place[contents]} AFIELD_VOLUMES_DIRECTORY=${place[volumes]} AFIELD_CONTENTS_BYTES_MAX=4M"
}

are_others_intact() {
    local directory
    for directory in "${place[@]}"; do
        test "$(cd "$directory"; cat $(others) | grep -cx "the user's")" = "$(others | wc -w)"
    done
}

# Stores something of each kind, more than the cache holds, and clears the node.
fill_and_clear() {
    run --node-volume v --contain sh -c 'echo weights > v/model; cksum data; echo left > $TMPDIR/file'
    afield run --spread --on big /bin/true
    await eval '(($(pieces) > 0))'
    afield recover --dismiss
    afield storage > said
    fails grep '^records.*\(programs\|inputs\|python\)' said

    says 'of copies' afield node clear big
    afield agent stop --force
    test "$(volumes --json | grep -c '"path"')" = 1
    test "$(run --node-volume v cat v/model)" = weights
}

new_data() { head -c 6M /dev/urandom > data; touch -d yesterday data; }

# pairs OUTER OTHER...: each other directory is the same as the outer one, or is among that one's own files.
pairs() {
    find_key; new_data
    local outer=$1 inner path name
    local -A among=([contents]=$key/ab [volumes]=$key [temporary]=afield-jobs-$UID/$key/kept [runtime]=mail [state]=removed [records]=python)
    for inner in "${@:2}"; do
        [ $inner != $outer ] || continue
        # A socket's path is limited.
        [ $inner != runtime ] || local below=r
        for path in '' /${below:-${among[$outer]}}/afield; do
            for name in "${!among[@]}"; do place[$name]=$top/d/${name::3}/afield; done
            place[$inner]=${place[$outer]}$path
            configure

            lend; fill_and_clear
            afield node remove big; afield agent stop --force
            $there afield node drain; wait $node
            are_others_intact
            rm -rf d
        done
        below=
    done
}

purging() {
    find_key; new_data
    for name in contents volumes temporary runtime state records; do place[$name]=$top/n/cache/afield; done
    configure
    sed -i "\$c exec $there sh -c \"\$*\"" bin/ssh
    afield node add big ssh://box --options priority=normal
    fill_and_clear

    refuses 'has volumes with your data' afield node remove --purge big < /dev/null
    volumes --remove v
    afield node remove --purge big
    afield agent stop --force
    test $(pieces) = 0
    are_others_intact
}

runtime_names() {
    for name in view-notes my-batch-000000000001; do
        mkdir $name; echo mine > $name/file
        export AFIELD_RUNTIME_DIR=$top/$name
        afield run --on embedded true
        afield agent stop --force
        test -s $name/file
    done
}

# fill DIRECTORY OPTION...: a job there writes to the volume runs/v.
fill() { (cd "$1"; run "${@:2}" sh -c 'echo weights > runs/v/model'); }
project() { mkdir -p "$1/runs"; (cd "$1"; echo 'volumes = ["./runs/v"]' > afield.toml; afield init --approve); }
nothing_to_prune() { says 'nothing to delete' volumes --prune --yes; }

live_projects() {
    lend
    project new; fill new
    rm -r new/runs; nothing_to_prune
    mv new/afield.toml aside; nothing_to_prune
    mv aside new/afield.toml
    mkdir new/runs; refuses 'cleaned at home' fill new
    volumes --adopt new/runs/v

    # This volume is made for the directory above it, as all are in release 0.6.0.
    mkdir -p old/runs; fill old --node-volume runs/v
    project old
    mv old/runs aside; nothing_to_prune
    chmod 0 old/afield.toml; nothing_to_prune
    chmod 600 old/afield.toml; echo '<<<<<<<' >> old/afield.toml; nothing_to_prune

    # The next session corrects that.
    mv aside old/runs; project old
    afield agent stop --force; fill old
    rm -r old/*; nothing_to_prune

    # Any project may name this one.
    mkdir -p h/.cache/tool; run --node-volume h/.cache/tool/v true
    rm -r h/.cache
    HOME=$top/h nothing_to_prune
    volumes --remove h/.cache/tool/v

    # A worktree inside a project is another project.
    project new/trees/one; fill new/trees/one
    rm -r new/trees/one old
    volumes --prune --yes
    test "$(volumes --json | grep -c '"path"')" = 1
    test "$(cd new; run cat runs/v/model)" = weights
}

unmounted() {
    lend
    mkdir -p disk media/disk
    mount --bind disk media/disk
    project media/disk/one; fill media/disk/one
    umount -l media/disk; nothing_to_prune
    rmdir media/disk; nothing_to_prune

    # Release 0.6.0 does not record the mount point.
    record=$(echo n/.local/share/afield/volumes/*/*/project)
    cp $record whole; cut -d ' ' -f 1-3 whole > $record
    mkdir media/disk; nothing_to_prune
    cp whole $record

    mount --bind disk media/disk
    rm -r disk/one; ln -s $top/elsewhere disk/one; nothing_to_prune
    rm disk/one
    says 'removed volume' volumes --prune --yes
}

latin1() {
    lend
    for name in $'caf\xe9' $'caf\xe8'; do
        mkdir $name
        (
            cd $name
            printf '%s\n' 'contain = "project"' 'volumes = ["runs/v"]' 'own = ["."]' 'copy = ["runs/v/model"]' > afield.toml
            afield init --approve
        )
        fill $name
        test "$(< $name/runs/v/model)" = weights
    done
    volumes --json | python3 -Sc '
import json, os, sys
assert [bytes(row["path_bytes"]) for row in json.load(sys.stdin)] == [os.getcwdb() + b"/caf%c/runs/v" % c for c in b"\xe8\xe9"]'

    # The listing has a path in the form that a shell reads.
    eval "volumes --remove $(volumes | grep -o "[$]'.*350.*'")"
    nothing_to_prune
    mv $'caf\xe9' $'th\xe9'
    (cd $'th\xe9'; afield init --approve; run true) 2> said
    eval "$(grep -o 'afield node volumes big --adopt [^`]*' said)"
    test "$(cd $'th\xe9'; run cat runs/v/model)" = weights

    rm -r $'th\xe9'
    says 'removed volume .*th.351' volumes --prune --yes
}
