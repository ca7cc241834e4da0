# shellcheck shell=bash disable=SC2154 # root is set by common.sh.
# What scripts/bench and scripts/parity share: Kafka Connect with Debezium. Sourced after common.sh.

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
