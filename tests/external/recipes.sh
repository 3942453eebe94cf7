# Shared by the scripts that try a recipe of the manual on real servers. Sourcing it restarts the script in namespaces of its own, so
# that the servers reach no network and end with it. Sets $afield and $docs, and enters a scratch directory.
set -Eeuo pipefail
if [ $$ != 1 ]; then
    exec unshare --net --pid --mount --uts --ipc --fork --kill-child --mount-proc "$0" "$@"
fi
afield=$(realpath "${1:?usage: $0 PROGRAM}")
docs=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../docs")
hostname localhost
ip link set lo up
# getaddrinfo(AI_ADDRCONFIG) finds nothing on a machine whose only address is 127.0.0.1.
ip address add 192.0.2.1/32 dev lo
mount -t tmpfs -o mode=755 scratch /run
export HOME=/run/try TMPDIR=/run/try AFIELD_CONFIG=/run/try/config.toml AFIELD_RUNTIME_DIR=/run/try/agent
unset "${!XDG_@}"
mkdir -p "$HOME/bin"
# The recipes call it `afield`, whatever its file is named.
ln -s "$afield" "$HOME/bin/afield"
PATH=$HOME/bin:$PATH
cd "$HOME"
trap '[ $? = 0 ] || tail -n 8 ./*.log agent/agent.log' EXIT
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
trap 'exit 130' INT TERM

# configure NAME: uses the documented configuration of this node.
configure() {
    sed -n "/^\[node\.$1\]/,/^\`/p" "$docs/reference/nodes.md" "$docs/guides/clusters.md" | grep -v '^`' | tee "$AFIELD_CONFIG"
}

# await COMMAND...: waits until the command succeeds.
await() {
    local deadline=$((SECONDS + ${AWAIT_SECONDS:-180}))
    until "$@" > /dev/null 2>&1; do
        [ $SECONDS -lt $deadline ] || { echo "timed out: $*"; exit 1; }
        sleep 0.3
    done
}

# prints TEXT COMMAND...: whether that is the command's output.
prints() {
    [ "$("${@:2}")" = "$1" ]
}

# start_job NAME NODE: starts a job that runs until `finish_job NAME`, with its output in NAME.log.
declare -A job_pids
start_job() {
    "$afield" run --on "$2" -- sh -c 'echo started; until [ -e "$0.end" ]; do sleep 0.3; done; seq 100000 | sort -rn | head -1' "$1" > "$1.log" 2>&1 &
    job_pids[$1]=$!
}

finish_job() {
    touch "$1.end"
    wait "${job_pids[$1]}"
    prints 100000 tail -n 1 "$1.log"
}

is_at_home() {
    [ "/proc/${job_pids[$1]}/exe" -ef /bin/sh ]
}
