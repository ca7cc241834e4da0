# shellcheck shell=bash
# shellcheck disable=SC2154 # Variables of scripts/release, which sources this.
# The checks of the workflow, the archives and `cargo install`. Those of deb and image are beside what makes them.

step_check_workflow() {
  need_conda actionlint actionlint 1.7
  actionlint .github/workflows/*.yml
}

step_check_binary() {
  local arch name empty qemu compression
  need_root
  for arch in "${architectures[@]}"; do
    name=$(archive_name "$arch") empty=$work/empty-$arch
    made "$artifacts/$name.tar.gz" archive
    start_servers
    install -D -m 644 "$authority" "$empty/etc/ssl/certs/ca-certificates.crt"
    tar -xzf "$artifacts/$name.tar.gz" -C "$empty" --strip-components 1 "$name/walpost"
    qemu=$(emulator "$arch")
    [ -z "$qemu" ] || cp "$qemu" "$empty/qemu"
    for compression in gzip snappy lz4 zstd; do
      configure "$empty/walpost.toml" $compression
      publishes "the binary for $arch, with $compression," env -i "$(command -v chroot)" "$empty" ${qemu:+/qemu} /walpost
    done
  done
}

# cargo_installs TEXT RUST SOURCE…: with the default features. Quick to build, not quick to run.
cargo_installs() {
  local text=$1 rust=$2 installed=$work/installed-$published
  shift 2
  (
    cd "$work" || exit
    export CFLAGS="-O0 -g0" CXXFLAGS="-O0 -g0" CARGO_PROFILE_DEV_DEBUG=0 CARGO_INCREMENTAL=0
    rustup run "$rust" cargo install --debug --locked --target-dir "$build/install" --root "$installed" "$@"
  )
  has_oidc "$installed/bin/walpost"
  scripts/lib/has-own-poll "$installed/bin/walpost"
  start_servers
  configure "$installed/walpost.toml" zstd
  publishes "$text, with Rust $rust," env -i SSL_CERT_FILE="$authority" "$installed/bin/walpost" --config "$installed/walpost.toml"
}

step_check_cargo() {
  local rust crate=$artifacts/walpost-$version.crate
  need_root
  need_build
  made "$crate" crate
  rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
  quietly rustup run "$rust" cargo --version || slowly "fetching Rust $rust" rustup toolchain install "$rust" --profile minimal --no-self-update
  tar -xzf "$crate" -C "$work"
  cargo_installs "cargo install from the crate" "$rust" --path "$work/walpost-$version"
  cargo_installs "cargo install from git" "$rust" --git "file://$root" --rev "$(git rev-parse HEAD)" walpost
}
