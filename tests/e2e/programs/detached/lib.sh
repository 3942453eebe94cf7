# shellcheck shell=bash disable=SC1090,SC2034
# Gives a scenario the node `box`, and an empty git checkout as its working directory. Each node is a directory in `nodes`, which a
# stand-in for ssh logs in to. Only hidden names come and go above the checkout, so its jobs can share a snapshot.
. "$HELPERS"
set -eu -o pipefail
top=$PWD gate=$PWD/gate logs=$PWD/logs config=$XDG_CONFIG_HOME/afield/config.toml
PATH=$top/bin:$PATH
unset AFIELD_LINK_GRACE_SECONDS
export GIT_{AUTHOR,COMMITTER}_{NAME=test,EMAIL=test@example.org}
mkdir -p bin gate logs nodes copies project "${config%/*}" ~/.local/state

cat > bin/ssh <<END
#!/bin/sh
while [ "\$1" != -- ]; do shift; done
node=$top/nodes/\${2##*[/@]}; shift 2
if [ -e $top/.offline ] || [ -e \$node/offline ]; then echo 'ssh: connect to host: No route to host' >&2; exit 255; fi
[ ! -e \$node/profile ] || . \$node/profile
exec env HOME=\$node XDG_CONFIG_HOME=\$node AFIELD_RUNTIME_DIR=\$node/r sh -c "\$*"
END
chmod +x bin/ssh

program=$(command -v afield)
read -r digest _ < <(openssl dgst -sha256 -r "$program")

# add_node NAME [OPTIONS]
add_node() {
    # This spares the upload.
    install -d -m 700 "$top/nodes/$1/.cache/afield"
    install -m 700 "$program" "$top/nodes/$1/.cache/afield/node-$digest"
    printf '[node.%s]\naddress = "ssh://%s"\noptions = "priority=normal%s"\n' "$1" "$1" "${2:+,$2}" >> "$config"
}

finish() {
    rm -f "$top/.offline" "$top"/nodes/*/offline
    afield stop '*' 2> /dev/null || :
    afield agent stop --force
    # A keeper syncs the disk before it exits.
    await not pgrep -f -- "detached-part keep $top/" > /dev/null
}
trap finish EXIT

said=$logs/said
shows() { "${@:2}" > "$said" 2>&1 || :; grep -Eq -- "$1" "$said"; }
says() { shows "$@" || fail "no '$1' in: $(< "$said")"; }
# exits STATUS COMMAND...: the output of both streams is left in $said.
exits() {
    local status=0
    "${@:2}" > "$said" 2>&1 || status=$?
    [ $status = "$1" ] || fail "status $status instead of $1: $(< "$said")"
}
has_said() { grep -Eq -- "$1" "$said" || fail "no '$1' in: $(< "$said")"; }
refuses() { exits 125 "${@:2}"; has_said "$1"; }

# submit NAME SCRIPT [OPTION...]: the script can call `hold GATE`, which announces itself and waits for `release GATE`.
submit() {
    local hold="hold() { : > $gate/\$1.held; until [ -e $gate/\$1 ]; do sleep 0.02; done; }"
    afield run --quiet --on "${on:-box}" --detach --name "$1" --node-dir "$gate" "${@:3}" sh -ec "$hold; $2" < /dev/null
}
held() { await test -e "$gate/$1.held"; }
release() { : > "$gate/$1"; }
is() { shows "^$1 +[a-z]+ +$2" afield ps; }

go_offline() { : > "$top/.offline"; afield agent stop --force; }
go_online() { rm "$top/.offline"; }

# processes NODE WORD: lists the node's processes with this word in their command line.
processes() {
    local pid
    for pid in $(pgrep -u "$(id -u)" -f -- "$2"); do
        ! grep -qszxF "HOME=$top/nodes/$1" "/proc/$pid/environ" || echo "$pid"
    done
}
keepers() { pgrep -f -- "detached-part keep $top/nodes/$1/"; }
kill_all() { (($#)) || fail 'no process to kill'; kill -KILL "$@" 2> /dev/null || :; }

# Prints the names, types, modes and contents of a tree, apart from `.git`.
describe() {
    (cd "$1" && find . -name .git -prune -o -printf '%p %y %m %l\n' -type f -exec cksum {} + | sort)
}
# equal_trees ONE OTHER
equal_trees() { diff <(describe "$1") <(describe "$2") || fail 'the trees differ'; }

# The system's Python would take all of its packages to the node.
python3 -m venv --without-pip venv
PATH=$top/venv/bin:$PATH

add_node box
cd project || exit
git init -q
