# What the harness gives to every script at home. bash reads this file through BASH_ENV; sh, and the guest of a case,
# only if the script calls `await`. Any other shell, such as a nested one, can run `. "$HELPERS"`.
unset BASH_ENV

# Fails the test. The harness reads the file, so neither a subshell nor a redirection can hide the failure.
_report() {
    printf '%s\n' "$1" >&2
    printf '%s\n' "$1" >> "$AFIELD_E2E_FAILURES"
    _diagnose
}

# A script can set $on_failure to commands that print what helps to understand a failure.
_diagnose() { eval "${on_failure-}" >&2 || :; }

# await COMMAND...: repeats COMMAND until it succeeds, and fails the test after $AWAIT_SECONDS. The shell expands the
# arguments only once, so put a pipeline, a pattern or `$(...)` into a function, or write `await eval '...'`.
await() {
    local - _deadline=$((${SECONDS:-$(date +%s)} + AWAIT_SECONDS)) _rounds=0
    set +x
    until "$@"; do
        if [ "${SECONDS:-$(date +%s)}" -ge "$_deadline" ]; then
            _report "timed out waiting for: $*"
            exit 1
        fi
        if [ $((_rounds += 1)) -le 10 ]; then sleep 0.01; else sleep 0.05; fi
    done
}

not() { ! "$@"; }

[ -n "${BASH_VERSION-}" ] || return 0

# fail MESSAGE
fail() {
    _report "line ${BASH_LINENO[*]}: $1"
    exit 1
}

# equal FOUND EXPECTED
equal() {
    [ -n "${_checks_status-}" ] || fail 'equal needs set -e, without which no status is checked'
    [ $# = 2 ] || fail "equal takes two arguments, not $#: $*"
    [ "$1" = "$2" ] || fail "got '$1', expected '$2'"
}

# checked COMMAND...: has the status of a program checked although it is not the last in a pipeline. Functions need no such help.
checked() { "$@"; }

# `set -e` overlooks a command that fails in `$(...)`, so that a failed job would satisfy `test -z "$(job)"`. But the
# trap for ERR runs there, and can tell the place by the absence of `-e`. Like `set -e`, it spares a command whose
# status the script tests, as in `$(job || echo $?)` and in the condition of `await`.
#
# _on_error STATUS COMMAND PIPESTATUS...
_on_error() {
    local - status=$1 command=$2 statuses=("${@:3}")
    set +x
    if [[ $- = *e* ]]; then
        # The status of a subshell is for its parent to judge.
        ((BASH_SUBSHELL == 0)) || return 0
        echo "line ${BASH_LINENO[*]}: status $status: $command" >&2
        _diagnose
        return 0
    fi
    ((BASH_SUBSHELL)) || return 0

    # Finding nothing is an answer, and a reader may stop before its writer has finished (SIGPIPE).
    if [[ $command = grep\ * || $command = pgrep\ * ]] && ((statuses[-1] == 1)); then statuses[-1]=0; fi
    for status in "${statuses[@]}"; do
        if ((status != 0 && status != 141)); then
            _report "line ${BASH_LINENO[*]}: status ${statuses[*]} in a command substitution: $command"
            break
        fi
    done
}

_check_status() {
    _checks_status=1
    trap - DEBUG
    set -E +T
    trap '_on_error $? "$BASH_COMMAND" "${PIPESTATUS[@]}"' ERR
}

# The checks begin once the script has `set -e`. Others let commands fail on purpose, and compare with a native run.
set -T
trap 'if [[ $- = *e* ]]; then _check_status; fi' DEBUG
