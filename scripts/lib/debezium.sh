# shellcheck shell=bash disable=SC2154 # root is set by common.sh.
# What scripts/bench and scripts/parity share: Kafka Connect with Debezium, and the Python that drives it. Sourced after common.sh.

make_venv() {
  python3 -m venv --copies "$2"
  "$2/bin/pip" install -q --disable-pip-version-check -r "$1"
}

# need_python REQUIREMENTS FOLDER: sets `venv`, an environment in FOLDER with these packages.
need_python() {
  need_commands python3:python3
  python3 -c 'import ensurepip' 2> /dev/null || need python3-venv
  venv=$2/python-$(cksum < "$1" | cut -d ' ' -f 1)
  [ ! -x "$venv/bin/python" ] || return 0
  rm -rf "$venv.part"
  # Its scripts know their folder, and only python is called: the whole one may be moved.
  slowly "installing Python packages" make_venv "$1" "$venv.part"
  mv "$venv.part" "$venv"
}

debezium_fetch() { mvn -q -B -C -f "$root/scripts/bench.d/debezium/pom.xml" dependency:copy-dependencies "-DoutputDirectory=$1"; }

# Exports BENCH_DEBEZIUM, the folder of the jars.
need_debezium() {
  local name
  name=debezium-$(cksum < "$root/scripts/bench.d/debezium/pom.xml" | cut -d ' ' -f 1)
  need_java
  need_commands mvn:maven
  cached "$name" "fetching Debezium" debezium_fetch
  export BENCH_DEBEZIUM
  BENCH_DEBEZIUM=$(cache)/$name
}
