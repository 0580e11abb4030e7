#!/usr/bin/env bash
# Builds the Python client, and runs its own tests.
# shellcheck source=clients/conformance/programs/install.sh
. "$(dirname "$0")/../install.sh"

"$root/clients/python/test.sh" --quiet
python=(env "PYTHONPATH=$root/clients/python/python" "$root/target/python/bin/python")
command_of python "${python[@]}"
command_of program "${python[@]}" "$here/program.py"
command_of planted env MERIDIAN_PLANT=retry-renumbered "${python[@]}" "$here/program.py"
command_of leaderboard "${python[@]}" "$root/examples/leaderboard/leaderboard.py"
