# shellcheck shell=bash
# Runs named steps, goes on after a failure, and lists the results. .ci/test_steps.py tests this file.
#
# A script defines a function `step_NAME` for each step, and `all_steps`, which orders them with `run`, `begin` and `finish`.
# Then it calls `main "$@"`. A step ends at its first failed command, and may keep files in $scratch until the end of the run.
#
# Never call these functions in a condition, or before `||` or `&&`. Bash would then ignore failed commands inside the steps.

# Runs steps one after the other.
run() {
    local name began status
    for name in "$@"; do
        echo "=== $name"
        began=$SECONDS
        set +e
        (
            set -euo pipefail
            shopt -s inherit_errexit
            "step_$name"
        )
        status=$?
        set -e
        echo "$name $((SECONDS - began)) $status" >>"$scratch/results"
        [ "$status" = 0 ] || echo "=== $name has FAILED with exit code $status"
    done
}

# Runs steps one after the other in the background, with the lowest priority.
begin() {
    (
        # Without a trap, commands in the background would ignore Ctrl-C.
        trap 'exit 130' INT
        renice -n 19 -p "$BASHPID" >/dev/null
        sleep "${head_start:-0}"
        run "$@"
    ) >"$scratch/$1.output" 2>&1 </dev/null &
}

# Waits for the steps in the background, and prints their output.
finish() {
    local output
    wait
    for output in "$scratch"/*.output; do
        [ -e "$output" ] || continue
        cat "$output"
        rm "$output"
    done
}

names_of_steps() { compgen -A function step_ | sed 's,^step_,,'; }

# Lists the results. Sets `failed` to those of the given steps that have failed or not ended.
list_results() {
    local name seconds status result
    failed=()
    echo
    while read -r name seconds status; do
        result=ok
        if [ "$status" != 0 ]; then
            result=FAILED
            failed+=("$name")
        fi
        printf '%-16s %5d s  %s\n' "$name" "$seconds" "$result"
    done <"$scratch/results"
    for name in "$@"; do
        if grep -q "^$name " "$scratch/results"; then continue; fi
        printf '%-16s %7s  %s\n' "$name" - "NO RESULT"
        failed+=("$name")
    done
}

# The signal has also reached the steps, because they are in the process group of this shell.
interrupted() {
    finish
    list_results "${selected[@]}"
    echo "Interrupted after $SECONDS s."
    exit 130
}

# Runs the named steps, or all. Exit codes: 0 if all have passed, 1 after a failure, 2 for an unknown name.
main() {
    local name known
    mapfile -t known < <(names_of_steps)
    for name in "$@"; do
        if names_of_steps | grep -xF -- "$name" >/dev/null; then continue; fi
        echo "error: there is no step \"$name\". The steps are: ${known[*]}" >&2
        exit 2
    done
    selected=("$@")
    [ $# != 0 ] || selected=("${known[@]}")
    scratch=$(mktemp -d)
    touch "$scratch/results"
    trap 'wait; rm -rf "$scratch"' EXIT
    trap interrupted INT TERM
    if [ $# = 0 ]; then all_steps; else run "$@"; fi
    finish
    list_results "${selected[@]}"
    if [ ${#failed[@]} != 0 ]; then
        echo "FAILED after $SECONDS s. To run the failed steps alone: $0 ${failed[*]}"
        exit 1
    fi
    echo "Passed in $SECONDS s."
}
