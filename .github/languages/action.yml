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
    # The library's pom requires Maven 3.10. The images and conda-forge have an older one, or none.
    - shell: bash
      env:
        VERSION: 3.10.3
        SHA256: b1700e1b386c37af31b844749c33b478b7074646af6bd7f399eede47538176a1
      run: |
        cd "$RUNNER_TEMP"
        archive=apache-maven-$VERSION-bin.tar.gz
        curl --fail --silent --show-error --retry 3 --remote-name \
          "https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/$VERSION/$archive"
        sha256sum --check <<<"$SHA256  $archive"
        tar -xzf "$archive"
        echo "$PWD/apache-maven-$VERSION/bin" >>"$GITHUB_PATH"
