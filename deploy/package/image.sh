# shellcheck shell=bash
# Makes one OCI image for all processors. A part of deploy/package.sh.

# Its storage is temporary, and needs no daemon and no mounts.
run_buildah() { buildah --root "$DIR/images" --runroot "$DIR/images-run" --storage-driver vfs "$@"; }

make_image() {
  local processor context=$DIR/image
  local root=$context/root
  mkdir -p "$root"/{etc/ssl/certs,usr/local/bin,usr/share/doc/meridian}
  install -d -m 1777 "$root/tmp"
  install -d -m 0700 "$context"/owned/{data,certs,certs/node}
  echo 'meridian:x:7170:7170::/data:/nonexistent' >"$root/etc/passwd"
  echo 'meridian:x:7170:' >"$root/etc/group"
  cp "$NEW"/LICENSE* "$root/usr/share/doc/meridian"

  # `meridian backup` checks an S3 store by these. The bundle in /etc may also have private authorities of this machine.
  awk 1 /usr/share/ca-certificates/mozilla/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
  install -D -m 0644 {,"$root"}/usr/share/doc/ca-certificates/copyright

  for processor in "${PROCESSORS[@]}"; do
    cp "$(tree_of "$processor")/meridian" "$root/usr/local/bin"
    run_buildah build --quiet --isolation chroot --platform "linux/$(debian_name "$processor")" --manifest meridian \
      --label "org.opencontainers.image.version=$VERSION" --file deploy/package/Containerfile "$context" >/dev/null
  done
  run_buildah manifest push --quiet --all meridian "oci-archive:$NEW/meridian-$VERSION-image.tar:meridian:$RELEASE"
  # Without root, the files of the image belong to other users, and `rm` could not remove them.
  run_buildah rmi --all --force >/dev/null
}
