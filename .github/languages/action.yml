name: languages
description: Installs the languages of the client libraries, which are newer than those of the image.
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        python-version-file: .python-version
    - uses: actions/setup-go@v5
      with:
        go-version-file: clients/go/go.mod
        cache: false
    - uses: actions/setup-node@v4
      with:
        node-version: 26
    - uses: actions/setup-java@v4
      with:
        distribution: temurin
        java-version: 25
