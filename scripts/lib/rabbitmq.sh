# shellcheck shell=bash
# shellcheck disable=SC2154 # dir is set by whoever sources this.
# RabbitMQ under $dir/rabbitmq: one node, or a cluster on this machine. Needs common.sh.

rabbitmq_version=4.2

# Debian 12 has version 3 only.
rabbitmq_install() { conda_program "rabbitmq-$rabbitmq_version" "installing RabbitMQ $rabbitmq_version" "rabbitmq-server=$rabbitmq_version"; }
rabbitmq_home() { echo "$(cache)/rabbitmq-$rabbitmq_version.environment"; }

# The numbers of the nodes that were created.
rabbitmq_nodes() {
  local folder
  for folder in "$dir"/rabbitmq/node-*; do [ ! -d "$folder" ] || echo "${folder##*-}"; done
}

# Erlang ignores an argument that it does not know, so this one marks the node's process.
rabbitmq_is_running() { is_running -walpost_node "$dir/rabbitmq/node-$1"; }
rabbitmq_is_ready() { grep -qs 'Server startup complete' "$dir/rabbitmq/node-$1/log"; }
rabbitmq_is_up() { rabbitmq_is_running "$1" && rabbitmq_is_ready "$1"; }

# rabbitmq_url NODE, rabbitmq_api NODE: with the administrator's login; nothing before the node's first start.
rabbitmq_url() { [ ! -s "$dir/rabbitmq-$1.port" ] || echo "amqp://walpost:$(cat "$dir/rabbitmq/password")@127.0.0.1:$(cat "$dir/rabbitmq-$1.port")/%2f"; }
rabbitmq_api() { [ ! -s "$dir/rabbitmq-api-$1.port" ] || echo "http://walpost:$(cat "$dir/rabbitmq/password")@127.0.0.1:$(cat "$dir/rabbitmq-api-$1.port")"; }

rabbitmq_create() {
  local node
  mkdir -p "$dir/rabbitmq"
  chmod 700 "$dir/rabbitmq"
  head -c 18 /dev/urandom | base64 | tr '+/' 'xy' > "$dir/rabbitmq/password"
  (umask 277 && head -c 18 /dev/urandom | base64 | tr -d '\n' > "$dir/rabbitmq/.erlang.cookie")
  echo '[rabbitmq_management].' > "$dir/rabbitmq/plugins"
  for ((node = 1; node <= $1; node++)); do mkdir "$dir/rabbitmq/node-$node"; done
}

rabbitmq_configure() {
  local node
  cat << TEXT
listeners.tcp.default = 127.0.0.1:$(port_for "rabbitmq-$1")
management.tcp.ip = 127.0.0.1
management.tcp.port = $(port_for "rabbitmq-api-$1")
distribution.listener.interface = 127.0.0.1
default_user = walpost
default_pass = $(cat "$dir/rabbitmq/password")
log.console = true
log.console.use_colors = off
log.file = false
cluster_formation.peer_discovery_backend = classic_config
TEXT
  for node in $(rabbitmq_nodes); do echo "cluster_formation.classic_config.nodes.$node = node-$node@localhost"; done
  # What this broker alone has, such as a TLS listener.
  [ ! -e "$dir/rabbitmq.conf" ] || cat "$dir/rabbitmq.conf"
}

# The nodes find each other through a name server of their own, so that several clusters can run side by side.
rabbitmq_epmd_is_running() { [ -s "$dir/rabbitmq-epmd.port" ] && is_running -port "$(cat "$dir/rabbitmq-epmd.port")"; }

# rabbitmq_launch NODE: does not wait for it.
rabbitmq_launch() {
  local folder=$dir/rabbitmq/node-$1 home
  home=$(rabbitmq_home)
  if ! rabbitmq_epmd_is_running; then "$home/bin/epmd" -daemon -address 127.0.0.1 -port "$(port_for rabbitmq-epmd)" 9>&-; fi
  rabbitmq_configure "$1" > "$folder/rabbitmq.conf"
  [ ! -e "$folder/log" ] || mv "$folder/log" "$folder/log.old"
  # Idle schedulers would otherwise spin, and take the processors from the tests.
  (cd "$folder" && exec env -i PATH="$home/bin:$PATH" HOME="$dir/rabbitmq" LANG=C.UTF-8 \
    ERL_EPMD_ADDRESS=127.0.0.1 ERL_EPMD_PORT="$(cat "$dir/rabbitmq-epmd.port")" \
    RABBITMQ_NODENAME="node-$1@localhost" RABBITMQ_DIST_PORT="$(port_for "rabbitmq-cluster-$1")" \
    RABBITMQ_CONFIG_FILE="$folder/rabbitmq.conf" RABBITMQ_ENABLED_PLUGINS_FILE="$dir/rabbitmq/plugins" \
    RABBITMQ_MNESIA_BASE="$folder/data" RABBITMQ_LOG_BASE="$folder" RABBITMQ_ALLOW_INPUT=1 \
    RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS="-noinput +sbwt none +sbwtdcpu none +sbwtdio none -walpost_node $folder" \
    setsid nohup "$home/lib/rabbitmq/sbin/rabbitmq-server") >> "$folder/log" 2>&1 9>&- < /dev/null &
}

rabbitmq_is_ready_or_ended() { rabbitmq_is_ready "$1" || ! kill -0 "$2" 2> /dev/null; }

# rabbitmq_start NODE…: together, as a node of a cluster waits for a majority.
rabbitmq_start() {
  local node started=()
  for node; do
    rabbitmq_launch "$node"
    started[node]=$!
  done
  for node; do
    if ! until_true 180 rabbitmq_is_ready_or_ended "$node" "${started[node]}" || ! rabbitmq_is_ready "$node"; then
      tail -n 20 "$dir/rabbitmq/node-$node/log" >&2
      die "RabbitMQ did not start; its log is $dir/rabbitmq/node-$node/log"
    fi
  done
}

# rabbitmq_control ARGUMENT…: rabbitmqctl, for node 1.
rabbitmq_control() {
  env -i PATH="$(rabbitmq_home)/bin:$PATH" HOME="$dir/rabbitmq" LANG=C.UTF-8 ERL_EPMD_ADDRESS=127.0.0.1 ERL_EPMD_PORT="$(cat "$dir/rabbitmq-epmd.port")" \
    RABBITMQ_CTL_ERL_ARGS='-kernel inet_dist_use_interface {127,0,0,1}' "$(rabbitmq_home)/lib/rabbitmq/sbin/rabbitmqctl" --node node-1@localhost "$@"
}

# rabbitmq_signal NODE SIGNAL…
rabbitmq_signal() { stop_process -walpost_node "$dir/rabbitmq/node-$1" "${@:2}"; }

rabbitmq_stop() {
  local node
  for node in $(rabbitmq_nodes); do rabbitmq_signal "$node" "$@"; done
  if rabbitmq_epmd_is_running; then stop_process -port "$(cat "$dir/rabbitmq-epmd.port")" TERM KILL; fi
}
