# shellcheck shell=bash
# Chooses the steps of a plain `.ci/run`, and watches their size. .ci/test_steps.py tests this file.
#
# The gate is the same for each change, so its time does not depend on the change. A new slow test runs only in `.ci/run all`.

# The CPU time of the gate in a new clone, in units of the step `dependencies`. That unit cancels the speed of the machine.
recorded_size=17.9
# A build from an earlier run would hide a part of the size.
is_new_clone=false
[ -e target/debug ] || is_new_clone=true

# Prints the steps of the gate, each on one line. `STEP:PART` limits a step to one of the parts that .ci/run gives it.
gate_steps() {
    local linters=(format generated runner scripts alerts manual clippy client-packages client-linters go-vet)
    # The layers of the server and the client. The tools `backup`, `cli`, `drill` and `proof` are left to `all`.
    local layers=(base client env etcd faults kv log map node placement proto raft server service telemetry tls transport)
    local sample=(ignored-tests:crashes simulation:sample conformance:sample)

    printf '%s\n' programs dependencies build quick-tests new-user "${linters[@]}" "${sample[@]}"
    printf '%s\n' "${layers[@]/#/unit-build:}" "${layers[@]/#/unit-tests:}"
}

# Prints the size of the gate from the results of its steps, and warns if it has grown by a tenth.
# The step `programs` does not count, because machines differ in what they have installed.
report_size() {
    LC_ALL=C awk -v recorded="$recorded_size" -v is_new_clone="$is_new_clone" -v mark="${GITHUB_ACTIONS:+::warning::}" '
        $1 != "programs" { total += $4 }
        $1 == "dependencies" { unit = $4 }
        END {
            printf "The gate took %.0f CPU minutes. ", total / 60
            if (is_new_clone != "true" || unit == 0) {
                print "Its size is measured only in a new clone."
                exit
            }

            size = total / unit
            printf "Its size is %.1f times the step dependencies; %.1f is recorded.\n", size, recorded
            if (size >= 1.1 * recorded) {
                printf "%swarning: the gate has grown by %.0f %%. ", mark, 100 * (size / recorded - 1)
                print "Leave some tests to \".ci/run all\", or record the new size in .ci/gate.sh."
            }
        }' "$1"
}
