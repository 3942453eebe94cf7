# shellcheck shell=bash
set -eu -o pipefail
export AFIELD_LOG=info,afield_agent::session::files=trace,afield_agent::session::export=debug
log=$AFIELD_RUNTIME_DIR/agent.log
mkdir -p src/shop/{a,b}/web

# job_in PROJECT: runs a contained job that leaves a file in each of its volumes. Home lacks the directory above the second.
job_in() {
    (cd "src/shop/$1"; afield run --on "${node:?}" --contain --node-volume web/target --node-volume new/cache \
        sh -ec 'test ! -e settings; : > web/target/file; : > new/cache/file')
    equal "$(find src -type f)" ''
}
count() { grep -c -E -- "$1" "$log" || :; }
# Prints the requests for which the sandbox has waited. Reads are the content cache's, which has no guest either.
waits() { grep 'a request of no guest' "$log" | grep -E -o '\((Lookup|Access|GetAttributes|Statx|ReadLink)\).*' || :; }

new_session() {
    job_in a
    equal "$(waits | grep -F "$PWD")" ''
    equal "$(waits | sed -n 1p)" '(Access) path="/"'
    # That one is for entering the root. The others leave room for this machine's FUSE mounts, and for a change in /tmp.
    (($(waits | wc -l) <= 4)) || fail "$(waits)"
}

other_worktree() {
    job_in a
    for project in b a b; do job_in $project; done
    equal "$(waits | grep -F "$PWD")" ''
    equal "$(count 'waits: lookup.*/shop/./settings')" 0
    equal "$(count 'session begins') $(count 'waits for the claim')" '1 1'
}

# The kernel may not cache this entry, and init looks it up for each mount below it.
without_prefetching() {
    AFIELD_FILES_AHEAD_ANSWERS_MAX=0 job_in a
    equal "$(waits | grep -c -F 'path="/proc"')" 1
}
