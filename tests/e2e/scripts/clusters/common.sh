set -eux
W=$PWD
export AFIELD_CONFIG=$W/config.toml
trap 'status=$?; cd /; afield agent stop --force; [ ! -d $W/shared ] || fusermount3 -uz $W/shared; exit $status' EXIT

# launcher [LINE...]: saves the node `cluster` with these lines. Its command notes each request in `requests`, and its pid
# in `task.INSTANCE`. It waits while `queued` exists, and runs `prolog` before it gives a shell.
launcher() {
    cat > launch <<END
cd $W
echo \$AFIELD_INSTANCE >> requests
echo \$\$ > task.\$AFIELD_INSTANCE
while [ -e queued ]; do sleep 0.02; done
export XDG_CACHE_HOME=$W/account AFIELD_CONFIG=/dev/null SLURM_JOB_ID=\$\$
. ./prolog
exec sh
END
    touch prolog requests
    printf '%s\n' '[node.cluster]' "command = ['sh', '$W/launch']" 'options = "priority=normal"' "$@" > config.toml
}

# share [OPTION...]: mounts `server` at `shared`.
share() {
    mkdir -p server shared
    bindfs --no-allow-other "$@" server shared
}

requested() { [ "$(wc -l < $W/requests)" = "$1" ]; }

# is_on PID NODE
is_on() { afield ps | grep -q "^ *$1 $2 "; }

# kill_node: ends the launcher's node without notice, as the failure of its machine would.
kill_node() {
    local daemons=$(cut -d ' ' -f 2 $W/account/afield/node-*/daemon)
    kill -KILL $(pgrep -P "$(echo $daemons | tr ' ' ,)") $daemons
}
