#!/usr/bin/env bash
# Builds the Rust program. `cargo test` has the other tests of that client.
# shellcheck source=clients/conformance/programs/install.sh
. "$(dirname "$0")/../install.sh"

cargo build --profile test --manifest-path "$root/Cargo.toml" --target-dir "$root/target" --example conformance --example leaderboard
command_of program "$root/target/debug/examples/conformance"
command_of planted env MERIDIAN_PLANT=retry-renumbered "$root/target/debug/examples/conformance"
command_of leaderboard "$root/target/debug/examples/leaderboard"
