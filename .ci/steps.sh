# shellcheck shell=bash
# Runs named steps, goes on after a failure, and lists the results. .ci/test_steps.py tests this file.
#
# A script defines a function `step_NAME` for each step, and `all_steps`, which orders them with `run`, `begin`, `beside` and `finish`.
# Then it calls `main "$@"`. A step ends at its first failed command, and may keep files in $scratch until the end of the run.
#
# Never call these functions in a condition, or before `||` or `&&`. Bash would then ignore failed commands inside the steps.

is_selected() { [[ " ${selected[*]} " == *" $1 "* ]]; }

# Runs a step, and saves its CPU time. This has a shell of its own, because `times` adds up all children that have ended.
timed() (
    (
        set -euo pipefail
        shopt -s inherit_errexit
        "step_$1"
    )
    status=$?
    times >"$scratch/$1.times"
    exit "$status"
)

# Adds up the figures of `times`, such as 1m2.500s. A step that was interrupted has none.
cpu_seconds() { tr 'ms,' '  .' <"$scratch/$1.times" | LC_ALL=C awk '{ sum += 60 * ($1 + $3) + $2 + $4 } END { printf "%.0f", sum }'; }

# Runs steps one after the other.
run() {
    local name began status
    for name in "$@"; do
        is_selected "$name" || continue
        echo "=== $name"
        began=$SECONDS
        touch "$scratch/$name.times"
        set +e
        timed "$name"
        status=$?
        set -e
        echo "$name $began $((SECONDS - began)) $(cpu_seconds "$name") $status" >>"$scratch/results"
        [ "$status" = 0 ] || echo "=== $name has FAILED with exit code $status"
    done
}

# Runs steps one after the other in the background. They get only the CPU time that the other steps leave.
begin() { in_background idle "$@"; }

# The same with the usual priority, for steps that mostly wait and must not be starved.
beside() { in_background usual "$@"; }

in_background() {
    (
        # Without a trap, commands in the background would ignore Ctrl-C.
        trap 'exit 130' INT
        [ "$1" = usual ] || renice -n 19 -p "$BASHPID" >/dev/null
        run "${@:2}"
    ) >"$scratch/$2.output" 2>&1 </dev/null &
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
print_row() { printf '%-18s %7s %7s %7s  %s\n' "$@"; }

# Lists the results. Sets `failed` to those of the given steps that have failed or not ended.
list_results() {
    local name began seconds cpu status result
    failed=()
    echo
    print_row step start wall CPU result
    while read -r name began seconds cpu status; do
        result=ok
        if [ "$status" != 0 ]; then
            result=FAILED
            failed+=("$name")
        fi
        print_row "$name" "$began s" "$seconds s" "$cpu s" "$result"
    done <"$scratch/results"
    for name in "$@"; do
        if grep -q "^$name " "$scratch/results"; then continue; fi
        print_row "$name" - - - "NO RESULT"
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

refuse() {
    echo "error: $*" >&2
    exit 2
}

# Sets `selected` to the steps that check the changes since a commit. The script defines `steps_since`.
select_changed() {
    local name commit=${1:-HEAD} skipped=()
    [ $# -le 1 ] || refuse '"changed" takes at most one commit'
    git rev-parse --quiet --verify --end-of-options "$commit^{commit}" >/dev/null || refuse "there is no commit \"$commit\""
    wanted=$(steps_since "$commit")
    if [ -z "$wanted" ]; then
        echo "No file differs from $commit, so no step has run. To check the last commit: $0 changed HEAD~"
        exit 0
    fi

    selected=()
    for name in $(names_of_steps); do
        if grep -qxE "all|$name(:.*)?" <<<"$wanted"; then selected+=("$name"); else skipped+=("$name"); fi
    done
    echo "For the changes since $commit: ${wanted//$'\n'/ }"
    echo "Left to a whole run: ${skipped[*]:-nothing}"
}

# Prints the parts to which `changed` has limited a step, each on one line. Prints nothing if the whole step runs.
parts_of() { grep -qxE "all|$1" <<<"$wanted" || sed -n "s/^$1://p" <<<"$wanted"; }

# Sets `selected` to the named steps, or to all.
select_named() {
    local name
    mapfile -t selected < <(names_of_steps)
    for name in "$@"; do
        names_of_steps | grep -xF -- "$name" >/dev/null || refuse "there is no step \"$name\". The steps are: ${selected[*]}"
    done
    [ $# = 0 ] || selected=("$@")
    wanted=all
}

# Runs all steps, the named ones, or those of `changed [COMMIT]`.
# Exit codes: 0 if all have passed, 1 after a failure, 2 for wrong arguments.
main() {
    if [ "${1:-}" = changed ]; then select_changed "${@:2}"; else select_named "$@"; fi

    scratch=$(mktemp -d)
    touch "$scratch/results"
    trap 'wait; rm -rf "$scratch"' EXIT
    trap interrupted INT TERM
    if [[ $# == 0 || $1 == changed ]]; then all_steps; else run "$@"; fi
    finish

    list_results "${selected[@]}"
    if [ ${#failed[@]} != 0 ]; then
        echo "FAILED after $SECONDS s. To run the failed steps alone: $0 ${failed[*]}"
        exit 1
    fi
    echo "Passed in $SECONDS s."
}
