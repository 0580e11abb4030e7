# Makes and tries the packages for a tag. It publishes nothing: see "Publish a release" in docs/internals/contributing.md.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read

jobs:
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      options: --privileged # the packages are tried in namespaces
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/languages
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/release "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/packages

  native:
    strategy:
      fail-fast: false
      matrix:
        machine: [macos-15, ubuntu-24.04-arm, windows-2025]
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with:
          go-version-file: clients/go/go.mod
          cache: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: rustup update stable
      - run: .ci/native
        shell: bash
