# shellcheck shell=bash
# shellcheck disable=SC2154 # Variables of scripts/release, which sources this.
# The static binaries: zig compiles the C libraries, and Rust links them with the musl that its target brings.

ZIG=0.17.1
CARGO_AUDITABLE=0.7.7
# In bytes, stripped.
LARGEST_BINARY=32000000

install_zig() { python3 -m pip install --quiet --no-compile --target "$1" "ziglang==$ZIG"; }

# It writes the list of crates into the binary, where scanners for vulnerabilities find it.
install_auditable() { cargo install --quiet --debug --locked --target-dir "$1/build" --root "$1" "cargo-auditable@$CARGO_AUDITABLE" && rm -r "$1/build"; }

need_cross_compiler() {
  need_cargo
  need_commands cc:build-essential make:make python3:python3 rsync:rsync llvm-objcopy:llvm
  # The package, not the command: slim images have the command without the modules that OpenSSL's Configure uses.
  need perl
  python3 -m pip --version > /dev/null 2>&1 || need python3-pip
  cached "zig-$ZIG" "fetching zig $ZIG" install_zig
  cached "cargo-auditable-$CARGO_AUDITABLE" "installing cargo-auditable" install_auditable
}

# need_target TARGET: Rust's standard library for it.
need_target() {
  [ ! -d "$(rustc --print target-libdir --target "$1")" ] || return 0
  command -v rustup > /dev/null || die "this Rust has no target $1, and there is no rustup to add it: install Rust with rustup (https://rustup.rs)"
  slowly "fetching Rust's target $1" rustup target add "$1"
}

# Cargo builds a copy of the sources in the build directory. So no flag names the checkout, and a build directory serves
# every clone: files are compared by content, and only those that differ look new to cargo.
copy_sources() {
  mkdir -p "$build/source"
  rsync --recursive --checksum --delete "$root"/{Cargo.toml,Cargo.lock,src,sql,docs} "$build/source/"
  # `walpost docs` prints them.
  install -C -D -t "$build/source/docker/prometheus" "$root/docker/prometheus/walpost.rules.yml"
  install -C -D -t "$build/source/docker/grafana" "$root/docker/grafana/walpost.json"
  # Cargo.toml names it, so it must exist.
  install -C -D -t "$build/source/tests/benches" "$root/tests/benches/instructions.rs"
}

# cross_cargo ARCH ARGUMENT…: cargo, set up for a static build. A change here, in musl-cc or in openssl-perl needs a new
# build directory: cargo does not see all of it.
cross_cargo() (
  local arch=$1 flags
  shift
  install -C -D "$root/scripts/lib/release/musl-cc" "$build/bin/$arch-linux-musl-cc"
  install -C -D "$root/scripts/lib/release/musl-cc" "$build/bin/$arch-linux-musl-c++"
  unset CFLAGS CXXFLAGS CPPFLAGS LDFLAGS RUSTFLAGS RUSTC_WORKSPACE_WRAPPER "${!CARGO_PROFILE_@}"
  # Empty, or .cargo/config.toml would set it in some build directories, and OpenSSL writes it into the binary.
  export CFLAGS=
  RELEASE_ZIG=$(cache)/zig-$ZIG/ziglang/zig
  PATH=$build/bin:$(cache)/cargo-auditable-$CARGO_AUDITABLE/bin:$PATH
  export RELEASE_ZIG RELEASE_BUILD=$build RELEASE_CARGO_HOME=${CARGO_HOME:-$HOME/.cargo}
  export ZIG_GLOBAL_CACHE_DIR=$build/zig ZIG_LOCAL_CACHE_DIR=$build/zig CARGO_TARGET_DIR=$build/static
  # librdkafka's configure reads only the plain names.
  export CC=$arch-linux-musl-cc CXX=$arch-linux-musl-c++ HOST_CC=cc AR=llvm-ar RANLIB=llvm-ranlib
  # It must find the curl that is compiled here, and none of this machine's libraries.
  export BASH_ENV=$root/.cargo/find-curl.sh PKG_CONFIG=false
  # librdkafka also links a shared library, whose list of symbols names one that does not exist.
  export LDFLAGS=-Wl,--undefined-version
  export OPENSSL_SRC_PERL=$root/scripts/lib/release/openssl-perl
  # OpenSSL writes the time of its build into the binary.
  export SOURCE_DATE_EPOCH=1
  # The allocator must know the largest page of any machine: on ARM some have 64 KiB.
  export AARCH64_UNKNOWN_LINUX_MUSL_JEMALLOC_SYS_WITH_LG_PAGE=16
  flags=(
    -Clinker=rust-lld
    -Clink-arg=--build-id=sha1
    # Functions with the same code are kept once, and relocations are packed.
    -Clink-arg=--icf=all
    -Clink-arg=-zpack-relative-relocs
    # musl gives a thread 128 KiB of stack unless the binary asks for more. librdkafka's threads expect glibc's 8 MiB.
    -Clink-arg=-zstack-size=8388608
    "--remap-path-prefix=$RELEASE_CARGO_HOME=/cargo"
    "--remap-path-prefix=$build=/build"
  )
  CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && echo "${flags[*]}")
  export CARGO_ENCODED_RUSTFLAGS
  cd "$build/source" || exit
  cargo "$@" --locked --profile static --features static --target "$arch-unknown-linux-musl"
)

compile() {
  need_cross_compiler
  need_target "$1-unknown-linux-musl"
  copy_sources
  cross_cargo "$1" auditable build
}

# split_binary ARCH FOLDER: the stripped binary, and its line tables beside it.
split_binary() {
  local built=$build/static/$1-unknown-linux-musl/static/walpost
  mkdir -p "$2"
  llvm-objcopy --only-keep-debug "$built" "$2/walpost.debug"
  chmod 644 "$2/walpost.debug"
  llvm-objcopy --strip-all --keep-section=.dep-v0 --add-gnu-debuglink="$2/walpost.debug" "$built" "$2/walpost"
}

# binary_folder ARCH: walpost, walpost.debug and NOTICES.txt.
binary_folder() { echo "$build/binary-$1"; }

# emulator ARCH: the program that runs its binaries here; nothing for this machine's own. Not installed, as that
# registers it with the kernel.
emulator() {
  [ "$1" != "$(uname -m)" ] || return 0
  cached qemu-user-static "fetching qemu" apt_unpack qemu-user-static
  echo "$(cache)/qemu-user-static/usr/bin/qemu-$1-static"
}

# run_binary ARCH ARGUMENT…
run_binary() {
  local qemu
  made "$(binary_folder "$1")/walpost" binary
  qemu=$(emulator "$1")
  ${qemu:+"$qemu"} "$(binary_folder "$1")/walpost" "${@:2}"
}

# has_oidc COMMAND…: by what librdkafka says of itself.
has_oidc() {
  local said
  said=$("$@" --version)
  [ "${said%%$'\n'*}" = "walpost $version" ] || die "--version does not begin with walpost $version: $said"
  grep -q '^librdkafka features:.* oidc\b' <<< "$said" || die "librdkafka was built without OIDC: $said"
}

notices() {
  scripts/lib/notices --features static --target "$1-unknown-linux-musl"
  printf '\n======== musl: MIT\n\n'
  cat "$(cache)/zig-$ZIG/ziglang/lib/libc/musl/COPYRIGHT"
}

step_binary() {
  local arch folder size
  for arch in "${architectures[@]}"; do
    folder=$(binary_folder "$arch")
    rm -rf "$folder"
    compile "$arch"
    scripts/lib/has-own-poll "$build/static/$arch-unknown-linux-musl/static/walpost"
    split_binary "$arch" "$folder"
    notices "$arch" > "$folder/NOTICES.txt"
    has_oidc run_binary "$arch"
    size=$(stat -c %s "$folder/walpost")
    [ "$size" -le "$LARGEST_BINARY" ] || die "the binary for $arch has $size bytes, more than $LARGEST_BINARY"
    if grep -qaF -e "$build/" -e "${CARGO_HOME:-$HOME/.cargo}/registry" "$folder/walpost"; then
      die "the binary for $arch holds a path of this machine, so another machine would build other bytes"
    fi
    echo "$arch: $size bytes"
  done
}

step_reproduce() {
  local arch first
  for arch in "${architectures[@]}"; do
    first=$(binary_folder "$arch")/walpost
    made "$first" binary
    build=$work/build compile "$arch"
    build=$work/build split_binary "$arch" "$work/again"
    cmp "$first" "$work/again/walpost" || die "two builds for $arch differ"
    echo "$arch: the same bytes"
  done
}
