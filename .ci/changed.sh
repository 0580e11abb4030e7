# shellcheck shell=bash
# Chooses the steps of `.ci/run changed`. .ci/test_steps.py tests this file.

# Prints the steps that check a file. `unit-tests:kv` limits a step to one layer, and `conformance:go` to one client.
# The word `all` stands for every step.
steps_for() {
    local part=${1#*/}
    part=${part%%/*}

    case $1 in
        *.py | *.sh | *.js | *.mjs) echo scripts ;;
        *.rs) echo format clippy ;;
        *.md) echo manual quick-tests ;;
    esac

    # These layers decide whether a row survives, which only faults can show.
    case $1 in
        src/raft/* | src/log/* | src/kv/* | src/node/* | src/map/* | src/placement/*) echo simulation ignored-tests:crashes ;;
    esac

    case $1 in
        # Tests run the programs on these pages.
        docs/use/go.md | docs/use/java.md | docs/use/python.md | docs/use/typescript.md) echo "conformance:$(basename "$1" .md)" ;;
        docs/use/rust.md | docs/use/transactions.md | docs/use/leases.md) echo doc-tests ;;
        docs/use/errors.md | docs/use/calls.md | examples/*/*) echo conformance ;;
        docs/use/grpc.md) echo recipes ;;
        docs/* | *.md) echo manual quick-tests ;;

        src/env/os/*) echo quick-tests unit-tests:env other-systems ;;
        src/client/*) echo quick-tests unit-tests:client doc-tests conformance:rust conformance:python ;;
        src/cli/commands/deploy/*) echo quick-tests unit-tests:cli hosts ;;
        src/server/console/*) echo quick-tests unit-tests:server ignored-tests ;;
        src/*/*) echo quick-tests "unit-tests:$part" ;;
        src/* | examples/*) echo quick-tests ;;

        clients/python/*) echo generated conformance:python ;;
        clients/go/* | clients/java/* | clients/typescript/*) echo "conformance:$part" ;;
        clients/recipes/*) echo recipes ;;
        clients/*) echo conformance recipes ;;

        tests/sim/*) echo quick-tests simulation ;;
        tests/hosts/* | tests/networks/*) echo "$part" ;;
        tests/tidy/* | tests/features/*) echo quick-tests ;;
        tests/released/*) echo scripts quick-tests ignored-tests conformance ;;
        benches/clients/*) echo conformance ;;
        benches/* | tests/manual/*) echo scripts go-vet ;;
        tests/*) echo quick-tests ignored-tests ;;

        deploy/helm/* | deploy/monitoring/*) echo scripts alerts quick-tests ;;
        deploy/*) echo scripts manual quick-tests ignored-tests hosts ;;
        .ci/run) echo all ;;
        .ci/cross) echo scripts other-systems ;;
        .github/*) echo scripts ;;
        .ci/*) echo runner scripts ;;

        # Such as Cargo.lock, proto/, or a folder that this table does not know yet.
        *) echo all ;;
    esac
}

# Prints the steps for all files that differ from a commit, each on one line. New, deleted and renamed files count.
steps_since() {
    local path
    { git diff -z --name-only --no-renames "$1" -- && git ls-files -z --others --exclude-standard; } |
        while IFS= read -r -d '' path; do steps_for "$path"; done | tr ' ' '\n' | sort -u
}
