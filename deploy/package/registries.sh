# shellcheck shell=bash
# Makes the packages for pip, npm, cargo and Maven. A part of deploy/package.sh.

# For a release, zig links the client with the symbols of an old C library.
install_maturin() {
  local wanted=('maturin>=1.17,<2')
  [ "$KINDS" != release ] || wanted=(maturin==1.17.3 ziglang==0.17.1)
  python3 -m venv "$DIR/python" || die "cannot make a virtual environment: install python3-venv, or add --no-wheels"
  "$DIR/python/bin/pip" install --quiet --disable-pip-version-check "${wanted[@]}" ||
    die "cannot install maturin from PyPI; --no-wheels makes the packages that do not need it"
}

run_maturin() { (cd clients/python && PATH=$DIR/python/bin:$PATH maturin "$@" --out "$NEW"); }

make_client_wheels() {
  local processor musl build=(build --quiet --release --locked)
  (cd clients/python && ../../deploy/licences.py "${TARGETS[@]}") >"$WHEEL_LICENCES"
  if [ "$KINDS" != release ]; then
    run_maturin "${build[@]}"
    return
  fi

  for processor in "${PROCESSORS[@]}"; do
    run_maturin "${build[@]}" --zig --target "$processor-unknown-linux-gnu" --compatibility manylinux_2_17
    musl=$processor-unknown-linux-musl
    if [ -d "$(rustc --print target-libdir --target "$musl")" ]; then
      run_maturin "${build[@]}" --zig --target "$musl" --compatibility musllinux_1_2
    else
      say "warning: the Python client gets no wheel for musl on $processor, because Rust lacks the target $musl"
    fi
  done
  run_maturin sdist
}

make_server_wheel() { # PROCESSOR
  MERIDIAN_BIN=$(tree_of "$1")/meridian "$DIR/python/bin/pip" wheel --quiet --disable-pip-version-check --no-deps \
    --wheel-dir "$NEW" clients/python/server
}

# Clients are built in a copy, because the checkout can have files of earlier builds.
copy_client() { # LANGUAGE
  mkdir -p "$DIR/copy"
  git ls-files -z "clients/$1" proto | xargs -0 cp --parents -t "$DIR/copy"
}

make_npm_client() {
  copy_client typescript
  (cd "$DIR/copy/clients/typescript" && npm ci && npm pack --pack-destination "$NEW") >"$DIR/npm.log" || die "$(cat "$DIR/npm.log")"
}

# One package has the programs for all processors. With one for each, npm would look for them in its registry, also during
# an installation from a file, and would take whatever somebody has published under these names.
make_npm_server() {
  local processor name cpus='' server=$DIR/npm-server
  for processor in "${PROCESSORS[@]}"; do
    install -D "$(tree_of "$processor")/meridian" "$server/$processor/meridian"
    case $processor in x86_64) name=x64 ;; aarch64) name=arm64 ;; *) name=$(node --print process.arch) ;; esac
    cpus+="${cpus:+, }\"$name\""
  done

  cp "$NEW"/LICENSE* "$server"
  install /dev/stdin "$server/meridian" <<'END'
#!/bin/sh
exec "$(dirname "$(readlink -f "$0")")/$(uname -m)/meridian" "$@"
END
  cat >"$server/package.json" <<END
{
  "name": "meridian-kv-server",
  "version": "$RELEASE",
  "description": "The server and the command line of Meridian, a distributed key-value store with range queries",
  "license": "Apache-2.0",
  "os": ["linux"],
  "cpu": [$cpus],
  "bin": { "meridian": "meridian" },
  "preferUnplugged": true
}
END
  (cd "$server" && npm pack --pack-destination "$NEW" >/dev/null)
}

# tests/manual/packages.sh compiles these crates.
make_crates() {
  cargo package --quiet --locked --allow-dirty --no-verify --target-dir "$DIR/crates" \
    --package=meridian-{base,env,map,proto,tls,kv-client}
  mv "$DIR"/crates/package/*.crate "$NEW"
}

make_jar() {
  local java=$DIR/copy/clients/java
  copy_client java
  install -D -m 0644 LICENSE "$java/src/main/resources/META-INF/LICENSE"
  mvn --batch-mode --quiet --file "$java" -Dmaven.test.skip package javadoc:jar >"$DIR/maven.log" 2>&1 || die "$(cat "$DIR/maven.log")"

  cp "$java"/target/*.jar "$NEW"
  cp "$java/pom.xml" "$NEW/meridian-client-$RELEASE.pom"
  jar --create --file "$NEW/meridian-client-$RELEASE-sources.jar" -C "$java/src/main/java" .
}
