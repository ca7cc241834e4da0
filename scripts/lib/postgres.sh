# shellcheck shell=bash
# shellcheck disable=SC2154 # root and dir are set by whoever sources this.
# One PostgreSQL cluster per major version, under $dir. Needs common.sh.

# Minor versions of the binaries on Maven Central, for majors that neither the system nor conda-forge has. Those lack pg_upgrade.
declare -A postgres_releases=([14]=14.23.0 [15]=15.18.0 [16]=16.14.0 [17]=17.10.0 [18]=18.4.0 [19]=19.0.0)

# postgres_bin MAJOR: the folder of initdb, pg_ctl and postgres; nothing when it isn't installed.
postgres_bin() {
  local folder
  for folder in "/usr/lib/postgresql/$1/bin" "$(cache)/postgresql-$1/bin" "$(cache)/postgres-${postgres_releases[$1]}/bin"; do
    if [ -x "$folder/postgres" ]; then
      echo "$folder"
      return
    fi
  done
}

postgres_install() {
  # PostgreSQL refuses to run as root; this package makes the user.
  if [ "$(id -u)" = 0 ] && ! id postgres > /dev/null 2>&1; then need postgresql-common; fi
  [ -z "$(postgres_bin "$1")" ] || return 0
  if conda_has_postgres "$1"; then
    conda_program "postgresql-$1" "installing PostgreSQL $1" "postgresql=$1"
    return
  fi
  need_commands java:default-jre-headless mvn:maven xz:xz-utils
  cached "postgres-${postgres_releases[$1]}" "fetching PostgreSQL ${postgres_releases[$1]}" postgres_fetch "${postgres_releases[$1]}"
}

# A new major version reaches conda-forge later than Maven Central.
conda_has_postgres() {
  command -v micromamba > /dev/null &&
    micromamba create --dry-run -y -q -c conda-forge --override-channels "postgresql=$1" -p "$(cache)/dry-run" > /dev/null 2>&1
}

postgres_fetch() {
  local machine
  case $(uname -m) in
    x86_64) machine=amd64 ;;
    aarch64) machine=arm64v8 ;;
    *) die "there is no ready PostgreSQL for $(uname -m): install it by hand" ;;
  esac
  mkdir "$2"
  # A project in the folder itself: Maven notes in its target/ what it unpacked, and never does it again where it finds that.
  cp "$root/scripts/lib/services/kafka/pom.xml" "$2"
  mvn -q -B -C -f "$2/pom.xml" dependency:unpack "-DoutputDirectory=$2/jar" \
    "-Dartifact=io.zonky.test.postgres:embedded-postgres-binaries-linux-$machine:$1"
  tar -xJf "$2"/jar/postgres-*.txz -C "$2"
  rm -r "$2"/{jar,pom.xml,target}
}

# as_postgres COMMAND…: as the user that owns the cluster, from a folder that it can enter.
as_postgres() {
  if [ "$(id -u)" = 0 ]; then
    (cd / && exec setpriv --reuid=postgres --regid=postgres --init-groups -- "$@")
  else
    "$@"
  fi
}

# postgres_folder MAJOR: holds the cluster, its socket, its log and its password. Elsewhere when the server's user cannot
# enter $dir (a clone in a private folder, seen from root), or when the socket's path would be over the kernel's 107 bytes.
postgres_folder() {
  if [ "${#dir}" -le 75 ] && as_postgres test -x "$dir" 2> /dev/null; then
    echo "$dir/postgres-$1"
  else
    echo "/var/tmp/walpost-$(id -u)-$(cksum <<< "$dir" | cut -d ' ' -f 1)/postgres-$1"
  fi
}

postgres_port() { cat "$dir/postgres.port" 2> /dev/null || true; }

# postgres_url MAJOR USER DATABASE: nothing as long as there is no cluster.
postgres_url() {
  local password
  password=$(cat "$(postgres_folder "$1")/password" 2> /dev/null) || return 0
  echo "postgres://$2:$password@127.0.0.1:$(postgres_port)/$3"
}

# postgres_app_url MAJOR: for applications. The marker names role and database; it is empty in a cluster from before role app.
postgres_app_url() {
  local name
  name=$(cat "$(postgres_folder "$1")/created" 2> /dev/null || true)
  postgres_url "$1" "${name:-walpost}" "${name:-walpost}"
}

postgres_is_running() { is_running -D "$(postgres_folder "$1")/data"; }

# Running, and its files weren't deleted under it (cargo clean).
postgres_is_up() { postgres_is_running "$1" && [ -e "$(postgres_folder "$1")/created" ] && [ -n "$(postgres_port)" ]; }

# The folder above the cluster's: $dir, or one in /var/tmp, where anybody could have made it before us.
postgres_parent() {
  local parent
  parent=$(dirname "$1")
  [ -d "$parent" ] || mkdir -m 711 "$parent"
  [ "$parent" = "$dir" ] || { [ -O "$parent" ] && [ ! -L "$parent" ]; } || die "$parent belongs to somebody else: remove it"
}

postgres_create() {
  local folder=$1 bin=$2 locale=${POSTGRES_LOCALE:-C} password
  password=$(head -c 18 /dev/urandom | base64 | tr '+/' 'xy')
  postgres_parent "$folder"
  rm -rf "$folder"
  mkdir -m 700 "$folder"
  (umask 077 && echo "$password" > "$folder/password")
  if [ "$locale" != C ]; then
    # In the cluster's folder, which needs no right to change the system's locales.
    mkdir "$folder/locales"
    localedef -i "${locale%.*}" -f UTF-8 "$folder/locales/$locale"
    local -x LOCPATH=$folder/locales
  fi
  [ "$(id -u)" != 0 ] || chown -R postgres:postgres "$folder"
  as_postgres "$bin/initdb" -D "$folder/data" -U postgres -E UTF8 --locale="$locale" -A trust
  # Single-user mode, one statement a line: needs no client and no running server.
  as_postgres "$bin/postgres" --single -D "$folder/data" -c exit_on_error=on postgres << SQL
ALTER ROLE postgres PASSWORD '$password'
CREATE ROLE walpost LOGIN REPLICATION PASSWORD '$password'
CREATE ROLE app LOGIN REPLICATION CREATEDB PASSWORD '$password' IN ROLE walpost
CREATE DATABASE app OWNER app
SQL
  as_postgres tee -a "$folder/data/postgresql.conf" <<< "include 'walpost.conf'" > /dev/null
  as_postgres tee "$folder/created" <<< app > /dev/null
}

postgres_start() {
  local major=$1 folder bin port
  folder=$(postgres_folder "$major")
  bin=$(postgres_bin "$major")
  [ "${POSTGRES_LOCALE:-C}" = C ] || need locales
  if [ ! -e "$folder/created" ]; then slowly "creating a PostgreSQL $major cluster" postgres_create "$folder" "$bin"; fi
  port=$(port_for postgres)
  # Left over from a crash, the numbers in the first ones may belong to other processes by now. That none of ours runs, we know.
  # As the server's user: root would follow links that it made there.
  as_postgres rm -f "$folder/data/postmaster.pid" "$folder"/.s.PGSQL.* "$folder"/data/{pg_hba,walpost}.conf
  as_postgres tee "$folder/data/pg_hba.conf" < "$root/scripts/lib/services/postgres/pg_hba.conf" > /dev/null
  { cat "$root/scripts/lib/services/postgres/walpost.conf"; printf "port = %s\nunix_socket_directories = '%s'\n" "$port" "$folder"; } |
    as_postgres tee "$folder/data/walpost.conf" > /dev/null
  if [ -d "$folder/locales" ]; then local -x LOCPATH=$folder/locales; fi
  as_postgres "$bin/pg_ctl" start -w -t 60 -s -D "$folder/data" -l "$folder/log" 9>&- < /dev/null ||
    { tail -n 20 "$folder/log" >&2; die "PostgreSQL $major did not start; its log is $folder/log"; }
}

# Fast first; a walsender whose client doesn't answer holds that up, so then immediately.
postgres_stop() { stop_process -D "$(postgres_folder "$1")/data" INT QUIT KILL; }
