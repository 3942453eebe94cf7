# Sourced by tests/run and .ci/run: runs commands whatever became of earlier ones, and adds up their results.
passed=0 failed=0 skipped=0 failures=()

# The variable that names a command through which Cargo starts test programs.
runner_variable=CARGO_TARGET_${HOSTTYPE^^}_UNKNOWN_LINUX_GNU_RUNNER

# step COMMAND...: a command that fails without counting a failed test, as after a crash, counts as one.
step() {
    local log start=$SECONDS status=0 good bad ignored
    log=$(mktemp)
    "$@" 2>&1 | tee "$log" || status=$?
    echo "== $((SECONDS - start)) s, status $status: $*"

    read -r good bad ignored < <(awk '/^test result: / { good += $4; bad += $6 }
        /^test .* ignored, / && !/ignored, long run/ { ignored++ }
        END { print good + 0, bad + 0, ignored + 0 }' "$log")
    passed=$((passed + good)) skipped=$((skipped + ignored))
    if ((status != 0)); then
        failed=$((failed + (bad ? bad : 1)))
        failures+=("FAILED: $*$(excerpts "$log")")
    fi
    rm "$log"
}

# excerpts LOG: prints each failed test with the start and the end of its output. Of a long log, often only the summary is retained.
excerpts() {
    awk 'function flush(i) {
            for (i = 1; i <= count; i++)
                if (i <= 8 || i > count - 16) printf "\n    %.200s", lines[i]
                else if (i == 9) printf "\n        ..."
            count = within = 0
        }
        within && /^    / { if (!/^ +([0-9]+: |stack backtrace:|note: |$)/) lines[++count] = $0; next }
        { flush() }
        /^test .* \.\.\. FAILED|^error: test failed/ { printf "\n    %s", $0; within = 1 }
        END { flush() }' "$1"
}

# Prints the failures and the totals. Fails also if no test has run.
summary() {
    printf '%s\n' "${failures[@]}" "$skipped could not run on this machine" "$passed passed, $failed failed"
    ((failed == 0 && passed > 0))
}
