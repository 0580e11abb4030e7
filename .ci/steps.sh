# shellcheck shell=bash
# Runs named steps, goes on after a failure, and lists the results. .ci/test_steps.py tests this file.
#
# A script defines a function `step_NAME` for each step, and `all_steps`, which orders them with `run`, `begin`, `beside` and `finish`.
# It also defines the functions of .ci/gate.sh and .ci/changed.sh, which choose among the steps. Then it calls `main "$@"`.
# A step ends at its first failed command, and may keep files in $scratch until the end of the run.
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

# Sets `selected` to the steps that `wanted` names, and says which ones it leaves out.
select_wanted() {
    local name skipped=()
    selected=()
    for name in $(names_of_steps); do
        if grep -qxE "all|$name(:.*)?" <<<"$wanted"; then selected+=("$name"); else skipped+=("$name"); fi
    done
    echo "Left to \"$0 all\": ${skipped[*]:-no whole step}"
}

select_gate() {
    wanted=$(gate_steps)
    select_wanted
}

select_all() {
    [ $# = 0 ] || refuse '"all" takes no arguments'
    mapfile -t selected < <(names_of_steps)
    wanted=all
}

# Selects the steps that check the changes since a commit.
select_changed() {
    local commit=${1:-HEAD}
    [ $# -le 1 ] || refuse '"changed" takes at most one commit'
    git rev-parse --quiet --verify --end-of-options "$commit^{commit}" >/dev/null || refuse "there is no commit \"$commit\""
    wanted=$(steps_since "$commit")
    if [ -z "$wanted" ]; then
        echo "No file differs from $commit, so no step has run. To check the last commit: $0 changed HEAD~"
        exit 0
    fi

    echo "For the changes since $commit: ${wanted//$'\n'/ }"
    select_wanted
}

# Selects steps by their names. `STEP:PART,PART` selects parts of a step.
select_named() {
    local word name
    selected=()
    for word in "$@"; do
        name=${word%%:*}
        names_of_steps | grep -xF -- "$name" >/dev/null ||
            refuse "there is no step \"$name\". The steps are: $(names_of_steps | paste -sd ' ')"
        is_selected "$name" || selected+=("$name")
    done
    wanted=$(printf '%s\n' "$@")
}

# Prints the parts to which a step is limited, each on one line. Prints nothing if the whole step runs.
parts_of() { grep -qxE "all|$1" <<<"$wanted" || sed -n "s/^$1://p" <<<"$wanted" | tr , '\n'; }

# Prints the arguments that run these steps again, with the same parts.
words_for() {
    local name parts
    for name in "$@"; do
        parts=$(parts_of "$name" | paste -sd ,)
        echo "$name${parts:+:$parts}"
    done | paste -sd ' '
}

# Runs the gate, `all`, the steps of `changed [COMMIT]`, or the named steps. Sets `mode` to one of these four words.
# Exit codes: 0 if all have passed, 1 after a failure, 2 for wrong arguments.
main() {
    mode=named
    [ $# != 0 ] || mode=gate
    [[ ${1:-} != all && ${1:-} != changed ]] || { mode=$1 && shift; }
    "select_$mode" "$@"

    scratch=$(mktemp -d)
    touch "$scratch/results"
    trap 'wait; rm -rf "$scratch"' EXIT
    trap interrupted INT TERM
    if [ "$mode" = named ]; then run "${selected[@]}"; else all_steps; fi
    finish

    list_results "${selected[@]}"
    if [ ${#failed[@]} != 0 ]; then
        echo "FAILED after $SECONDS s. To run the failed steps alone: $0 $(words_for "${failed[@]}")"
        exit 1
    fi
    [ "$mode" != gate ] || report_size "$scratch/results"
    echo "Passed in $SECONDS s."
}
