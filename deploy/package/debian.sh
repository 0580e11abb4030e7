# shellcheck shell=bash
# Makes the Debian package. A part of deploy/package.sh.

make_debian_package() { # PROCESSOR
  local architecture tree libc unit doc deb=$DIR/deb-$1
  architecture=$(debian_name "$1")
  tree=$(tree_of "$1")
  libc=$(needed_glibc "$tree/meridian")

  doc=$deb/usr/share/doc/meridian
  mkdir -p "$deb"/{DEBIAN,etc/meridian,usr/bin,usr/lib/systemd/system,usr/share/man} "$doc" \
    "$deb"/usr/share/{bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
  cp "$tree/meridian" "$deb/usr/bin"
  cp "$tree/completions/meridian.bash" "$deb/usr/share/bash-completion/completions/meridian"
  cp "$tree/completions/meridian.zsh" "$deb/usr/share/zsh/vendor-completions/_meridian"
  cp "$tree/completions/meridian.fish" "$deb/usr/share/fish/vendor_completions.d"
  cp -r "$tree/man/man1" "$deb/usr/share/man"
  gzip -9n "$deb"/usr/share/man/man1/*
  cp -r "$tree/node.example.toml" "$tree/manual" "$doc"
  install -D -m 0644 "$tree/needrestart.conf" "$deb/etc/needrestart/conf.d/meridian.conf"
  echo /etc/needrestart/conf.d/meridian.conf >"$deb/DEBIAN/conffiles"
  cat "$tree/LICENSE" "$tree/LICENSES-OF-LIBRARIES" >"$doc/copyright"
  # The comments at the top of the unit are about an installation by hand.
  for unit in deploy/systemd/meridian*; do
    sed -n '/^\[Unit\]/,$p' "$unit" | sed 's|/usr/local/bin/|/usr/bin/|' >"$deb/usr/lib/systemd/system/${unit##*/}"
  done

  cat >"$deb/DEBIAN/control" <<END
Package: meridian
Version: $VERSION
Architecture: $architecture
Maintainer: The Meridian project <meridian@localhost>
Installed-Size: $(du -ks "$deb" | cut -f 1)
Depends: ${libc:+libc6 (>= $libc), libgcc-s1, }passwd
Recommends: ca-certificates
Section: database
Priority: optional
Description: distributed, in-memory key-value store with range queries
 Meridian keeps rows in memory and in key order. Several nodes hold a copy of
 each row, and agree on every write by Raft.
END
  cat >"$deb/DEBIAN/postinst" <<'END'
#!/bin/sh
set -e
if [ "$1" = configure ]; then
  getent passwd meridian >/dev/null ||
    useradd --system --user-group --home-dir /var/lib/meridian --no-create-home --shell /usr/sbin/nologin meridian
  install -d -g meridian -m 0750 /etc/meridian/tls
  # A node is not restarted here: nodes must be restarted one after the other, each when the one before is ready.
  if [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
fi
END
  cat >"$deb/DEBIAN/prerm" <<'END'
#!/bin/sh
set -e
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
  systemctl disable --now meridian meridian-backup.timer meridian-backup-verify.timer meridian-backup-follow
fi
END
  cat >"$deb/DEBIAN/postrm" <<'END'
#!/bin/sh
set -e
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
END
  # Nothing removes /var/lib/meridian: it has the only copy of this node's data.
  chmod 0755 "$deb"/DEBIAN/{postinst,prerm,postrm}
  dpkg-deb --root-owner-group -Zxz --build "$deb" "$NEW/meridian_${VERSION}_$architecture.deb" >/dev/null
}
