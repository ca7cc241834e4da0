# shellcheck shell=bash disable=SC2154 # root and venv are set by common.sh.
# Runs scripts/trials/NAME.d, a program on the Python package beside this file, with servers in target/NAME. Sourced after common.sh.

script=${0##*/}
dir=$root/target/$script
given_postgres=${DATABASE_URL:+yes}
# Further options of `scripts/services up`.
harness_services=()
export HARNESS_POSTGRES HARNESS_WALPOST HARNESS_WORK=$dir/work

# Takes the lock, finds or builds walpost, and starts the servers.
harness_start() {
  local requirements=$root/scripts/trials/$script.d/requirements.txt
  mkdir -p "$dir"
  exec {lock}> "$dir/lock"
  flock -n "$lock" || die "another run is using $dir"
  rm -rf "$HARNESS_WORK"
  # The configurations contain the database's password.
  mkdir -m 700 "$HARNESS_WORK"
  [ -e "$requirements" ] || requirements=$root/scripts/lib/harness/requirements.txt
  need_python "$requirements" "$(cache)"
  if [ -z "${WALPOST_BIN:-}" ]; then
    need_build
    say "building walpost with cargo, which takes some minutes the first time"
    cargo build --locked --manifest-path "$root/Cargo.toml"
  fi
  HARNESS_WALPOST=$(realpath -e "${WALPOST_BIN:-$(cargo_target)/debug/walpost}")
  trap 'harness_stop $?' EXIT
  trap 'exit 130' INT TERM
  "$root/scripts/services" up "${harness_services[@]}" --dir "$dir/services" {lock}>&- >&2
  set -a
  # shellcheck disable=SC1091 # Written by scripts/services.
  . "$dir/services/env"
  set +a
  HARNESS_POSTGRES=${WALPOST_TEST_PG_SUPERUSER_URL:-$DATABASE_URL}
}

# It must be at least as new as the server.
harness_need_pg_dump() {
  [ -n "$given_postgres" ] || PATH=$WALPOST_TEST_PG_BIN:$PATH
  pg_dump --version > /dev/null 2>&1 || need postgresql-client
}

harness_run() { PYTHONPATH=$root/scripts/lib "$venv/bin/python" -B "$root/scripts/trials/$script.d" "$@" {lock}>&-; }

# harness_stop CODE: after a failure, the servers' logs and data stay.
harness_stop() {
  local clean=()
  if [ "$1" = 0 ]; then clean=(--clean); else say "$script: failed (exit code $1); configurations and logs are in $HARNESS_WORK"; fi
  "$root/scripts/services" down "${clean[@]}" --dir "$dir/services" 2> /dev/null
}
