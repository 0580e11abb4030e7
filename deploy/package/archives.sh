# shellcheck shell=bash
# Makes the archives. A part of deploy/package.sh.

# The files that are the same for all processors. This machine's own program writes them.
make_common_files() { # PROGRAM
  local shell common=$DIR/common
  mkdir -p "$common/completions"
  for shell in bash zsh fish; do "$1" completions "$shell" >"$common/completions/meridian.$shell"; done
  "$1" man "$common/man/man1"
  deploy/manual.py "$common/manual" >/dev/null
  install -m 0644 "$NEW"/LICENSE* deploy/node.example.toml deploy/systemd/* "$common"
}

# The other packages take their files from the tree that this leaves.
make_archive() { # PROCESSOR PROGRAM
  local tree
  tree=$(tree_of "$1")
  cp -r "$DIR/common" "$tree"
  install -m 0755 "$2" "$tree/meridian"
  "$(strip_for "$1")" "$tree/meridian"
  tar -C "$DIR" --owner=0 --group=0 -czf "$NEW/${tree##*/}.tar.gz" "${tree##*/}"
}

# `cargo vendor` prints the settings that make cargo use the copies.
make_source_archive() {
  local sources vendored
  sources=meridian-$VERSION-source
  git archive --prefix="$sources/" HEAD | tar -C "$DIR" -x
  vendored=$(cd "$DIR/$sources" && cargo vendor --locked --respect-source-config 2>"$DIR/vendor.log") || die "$(cat "$DIR/vendor.log")"
  printf '\n%s\n' "$vendored" >>"$DIR/$sources/.cargo/config.toml"
  # The licence of glibc requires that its sources come with a binary that contains it.
  if [ -n "$STATIC" ]; then
    (cd "$DIR/$sources" && apt-get download "glibc-source=$(dpkg-query -Wf '${Version}' "libc6-dev:$(debian_name "$OWN")")") \
      >"$DIR/glibc.log" 2>&1 ||
      say "warning: the source package lacks the sources of this machine's glibc; add them before you give the binary to others:" \
        "$(tail -n 1 "$DIR/glibc.log")"
  fi
  tar -C "$DIR" --owner=0 --group=0 -czf "$NEW/$sources.tar.gz" "$sources"
}
