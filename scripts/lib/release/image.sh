# shellcheck shell=bash
# shellcheck disable=SC2154 # Variables of scripts/release, which sources this.
# The OCI image, made without an engine or a base image, and its check.

image_file() { echo "$artifacts/walpost-$version-image.tar"; }

# Mozilla's authorities as Debian packs them. This machine's own bundle may hold private ones.
public_authorities() {
  slowly "fetching ca-certificates" apt_unpack ca-certificates "$work/authorities"
  find "$work/authorities/usr/share/ca-certificates" -name '*.crt' -print0 | LC_ALL=C sort -z | xargs -0 awk 1 > "$work/authorities/bundle"
}

# image_files ARCH FOLDER
image_files() {
  local from doc=$2/usr/share/doc
  from=$(binary_folder "$1")
  made "$from/walpost" binary
  [ -e "$work/authorities/bundle" ] || public_authorities
  rm -rf "$2"
  install -D -t "$2/usr/local/bin" "$from/walpost"
  install -D -m 644 -t "$doc/walpost" LICENSE "$from/NOTICES.txt"
  install -D -m 644 "$work/authorities/bundle" "$2/etc/ssl/certs/ca-certificates.crt"
  install -D -m 644 -t "$doc/ca-certificates" "$work/authorities/usr/share/doc/ca-certificates/copyright"
  mkdir "$2/etc/walpost"
  # Without a user in its configuration, a PostgreSQL client logs in by the name of its own.
  echo 'walpost:x:10001:10001::/nonexistent:/nonexistent' > "$2/etc/passwd"
  echo 'walpost:x:10001:' > "$2/etc/group"
}

step_rootfs() {
  [ "${#architectures[@]}" = 1 ] || die "step rootfs wants --arch"
  image_files "${architectures[0]}" "$root/target/rootfs"
}

step_image() {
  local arch buildah=(buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs)
  need_root
  need_commands buildah:buildah
  sed -n '/^FROM scratch/,$p' docker/static.Dockerfile > "$work/Dockerfile"
  mkdir "$work/context"
  for arch in "${architectures[@]}"; do
    image_files "$arch" "$work/stage-$arch/src/target/rootfs"
    "${buildah[@]}" build --quiet --pull-never --isolation chroot --file "$work/Dockerfile" --build-context "build=$work/stage-$arch" \
      --platform "linux/$(other_name "$arch")" --manifest walpost --timestamp "$(epoch)" --identity-label=false \
      --label "org.opencontainers.image.version=$version" --label "org.opencontainers.image.revision=$(git rev-parse HEAD)" "$work/context"
  done
  "${buildah[@]}" manifest push --quiet --all --format oci walpost "oci:$work/layout:$version"
  pack "$work/layout" blobs index.json oci-layout > "$(image_file)"
}

step_check_image() {
  local arch bundle qemu user folder variables entrypoint
  need_root
  need_commands skopeo:skopeo umoci:umoci jq:jq
  made "$(image_file)" image
  start_servers
  for arch in "${architectures[@]}"; do
    bundle=$work/bundle-$arch
    skopeo --insecure-policy --override-arch "$(other_name "$arch")" copy --quiet "oci-archive:$(image_file)" "oci:$work/one-$arch:walpost"
    umoci unpack --image "$work/one-$arch:walpost" "$bundle"
    user=$(jq -r '.process.user | "\(.uid):\(.gid)"' "$bundle/config.json")
    [ "$user" = 10001:10001 ] || die "the image runs as $user"
    [ "$(jq -r '.process.args[1:] | join(" ")' "$bundle/config.json")" = run ] || die "the image's command is not run"
    [ -z "$(find "$bundle/rootfs" -not -type l \( -not -user 0 -o -perm /022 \))" ] || die "the image's user can change its files"
    [ "$(grep -c 'BEGIN CERTIFICATE' "$bundle/rootfs/etc/ssl/certs/ca-certificates.crt")" -gt 50 ] || die "the image lacks the public authorities"
    folder=$(jq -r .process.cwd "$bundle/config.json")
    entrypoint=$(jq -r '.process.args[0]' "$bundle/config.json")
    mapfile -t variables < <(jq -r '.process.env[]' "$bundle/config.json")
    # What a user mounts.
    configure "$bundle/rootfs$folder/walpost.toml" lz4
    cp "$authority" "$bundle/rootfs/ca.pem"
    qemu=$(emulator "$arch")
    [ -z "$qemu" ] || cp "$qemu" "$bundle/rootfs/qemu"
    publishes "the image for $arch" env -i "${variables[@]}" SSL_CERT_FILE=/ca.pem "$(command -v unshare)" \
      --root "$bundle/rootfs" --wd "$folder" --setuid "${user%:*}" --setgid "${user#*:}" ${qemu:+/qemu} "$entrypoint"
  done
}
