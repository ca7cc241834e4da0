# shellcheck shell=bash
# shellcheck disable=SC2154 # root, dir and work are set by whoever sources this.
# The Kafka brokers of scripts/bench. Each has a folder of scripts/services; the first is also the controller.
# The benchmark's own clients and the replicas use the plain listener. What is measured uses listener CLIENT, which may
# have TLS and may advertise the port of the proxy.

# broker_folder NODE
broker_folder() { if [ "$1" = 1 ]; then echo "$dir/services"; else echo "$dir/broker-$1"; fi; }

# Exports BENCH_CERTIFICATE, which is self-signed, and BENCH_KEY. PostgreSQL uses them too.
make_certificate() {
  need_commands openssl:openssl
  export BENCH_CERTIFICATE=$work/certificate.pem BENCH_KEY=$work/broker.pem
  (umask 077 && slowly "making a certificate" openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=bench \
    -addext subjectAltName=IP:127.0.0.1 -keyout "$work/broker.pem" -out "$BENCH_CERTIFICATE")
  cat "$BENCH_CERTIFICATE" >> "$work/broker.pem"
}

# configure_broker NODE PROTOCOL PROXIED: writes the settings that scripts/services adds to its own.
configure_broker() {
  local folder controller='' advertised=@SASL_PORT@
  folder=$(broker_folder "$1")
  mkdir -p "$folder"
  [ -z "$3" ] || advertised=$(free_port | tee "$folder/proxy.port")
  {
    if [ "$1" = 1 ]; then
      controller=,CONTROLLER://127.0.0.1:@CONTROLLER_PORT@
    else
      printf '%s\n' "node.id=$1" process.roles=broker "controller.quorum.voters=1@127.0.0.1:$(cat "$dir/services/kafka-controller.port")"
    fi
    echo "listeners=PLAINTEXT://127.0.0.1:@PORT@,CLIENT://127.0.0.1:@SASL_PORT@$controller"
    echo "advertised.listeners=PLAINTEXT://127.0.0.1:@PORT@,CLIENT://127.0.0.1:$advertised"
    echo "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,CLIENT:$2"
    [ "$2" != SSL ] || printf '%s\n' ssl.keystore.type=PEM "ssl.keystore.location=$work/broker.pem"
  } > "$folder/kafka.properties"
}

# add_broker NODE PROTOCOL PROXIED: DATABASE_URL must be set, so that no second PostgreSQL starts.
add_broker() {
  configure_broker "$@"
  KAFKA_BROKERS='' "$root/scripts/services" up --dir "$(broker_folder "$1")"
}

# grow_cluster BROKERS PROTOCOL PROXIED: adds brokers to the first, and exports the folders of all as BENCH_KAFKA_FOLDERS.
grow_cluster() {
  local node
  for ((node = 2; node <= $1; node++)); do add_broker "$node" "$2" "$3"; done
  BENCH_KAFKA_FOLDERS=$(for ((node = 1; node <= $1; node++)); do broker_folder "$node"; done)
  export BENCH_KAFKA_FOLDERS
}

# stop_servers [--clean]: the controller stops last, as the other brokers wait for it.
stop_servers() {
  local node folder
  for node in 3 2 1; do
    folder=$(broker_folder "$node")
    [ -d "$folder" ] || continue
    rm -f "$folder"/{kafka.properties,proxy.port}
    "$root/scripts/services" down "$@" --dir "$folder" 2> /dev/null
  done
}
