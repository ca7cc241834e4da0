# shellcheck shell=bash disable=SC2154 # root is set by common.sh.
# What scripts/bench and scripts/parity share: Kafka Connect with Debezium. Sourced after common.sh.

# debezium_fetch VERSION FOLDER
debezium_fetch() { mvn -q -B -C -f "$root/scripts/bench.d/debezium/pom.xml" dependency:copy-dependencies "-Ddebezium=$1.Final" "-DoutputDirectory=$2"; }

# need_debezium VERSION: exports BENCH_DEBEZIUM, the folder of the jars.
need_debezium() {
  local name
  name=debezium-$1-$(cksum < "$root/scripts/bench.d/debezium/pom.xml" | cut -d ' ' -f 1)
  need_java
  need_commands mvn:maven
  cached "$name" "fetching Debezium $1" debezium_fetch "$1"
  export BENCH_DEBEZIUM
  BENCH_DEBEZIUM=$(cache)/$name
}
