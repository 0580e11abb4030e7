# Runs the gate for each change. Each night, it runs all checks, and searches with new seeds.
name: check
on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
# A new commit of a pull request makes the check of the last one needless.
concurrency:
  group: check-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.command }}
    strategy:
      fail-fast: false
      matrix:
        command: >-
          ${{ fromJSON((github.event_name == 'pull_request' || github.event_name == 'push')
          && '[".ci/run"]' || '[".ci/run all", ".ci/soak --minutes 60"]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.command == '.ci/run' && 90 || 300 }}
    container:
      image: rust:1.100-bookworm # a newer clippy would fail changes that it has nothing to do with
      options: --privileged --init # tests make namespaces, and wait for the end of orphaned processes
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # .ci/soak builds the last release
          persist-credentials: false
      - uses: ./.github/languages
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - name: Install what .ci/soak needs
        if: startsWith(matrix.command, '.ci/soak')
        run: |
          .ci/run programs
          apt-get install -yqq --no-install-recommends qemu-system-x86 cpio xz-utils e2fsprogs xfsprogs btrfs-progs
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ strategy.job-index }}
          path: |
            target/searches
            target/networks
          if-no-files-found: ignore
