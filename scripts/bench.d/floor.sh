# shellcheck shell=bash
# shellcheck disable=SC2154 # root is set by whoever sources this.
# Builds librdkafka's rdkafka_performance from the source, the libraries and the allocator that walpost's release build has.

# need_floor FILE: exports BENCH_FLOOR, the program.
need_floor() {
  local built source libraries=() library
  need_build
  # For its folders; after a build it has nothing to do.
  built=$(cargo build --locked --release --message-format json --manifest-path "$root/Cargo.toml" \
    | grep '"reason":"build-script-executed"')
  source=$(cargo metadata --locked --format-version 1 --manifest-path "$root/Cargo.toml" | grep -o '[^"]*/rdkafka-sys-[^"/]*/Cargo.toml' | head -n 1)
  source=${source%/*}/librdkafka
  for library in rdkafka-sys:src/librdkafka.a zstd-sys:libzstd.a lz4-sys:liblz4.a tikv-jemalloc-sys:lib/libjemalloc.a; do
    libraries+=("$(grep "#${library%:*}@" <<< "$built" | sed 's/.*"out_dir":"\([^"]*\)".*/\1/')/${library#*:}")
  done
  # Its headers want the config.h that the build has written.
  cc -O2 -w -I "${libraries[0]%/*}" -o "$1" "$source/examples/rdkafka_performance.c" "${libraries[@]}" \
    -lssl -lcrypto -lz -l:libcurl.so.4 -lm -lpthread -ldl
  export BENCH_FLOOR=$1
}
