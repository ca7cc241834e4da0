# shellcheck shell=bash
# shellcheck disable=SC2034,SC2154 # Names that scripts/demo sets and reads.
# What scripts/demo --rabbitmq does with its own RabbitMQ. demo-kafka.sh has the same functions.

broker=RabbitMQ
given_broker=''

# manage METHOD PATH [JSON]: the management API. curl gets the login on its input: everybody on the machine can read arguments.
manage() {
  curl --silent --show-error --fail --noproxy '*' --config - -X "$1" -H 'content-type: application/json' ${3:+--data "$3"} \
    <<< "url = \"$management/api/$2\""
}

broker_create() {
  local consumer
  need_commands curl:curl
  manage PUT "exchanges/%2f/outbox" '{"type": "topic", "durable": true}'
  for consumer in "${consumers[@]}"; do
    manage PUT "queues/%2f/$consumer" '{"durable": true, "arguments": {"x-queue-type": "quorum", "x-single-active-consumer": true}}'
    manage POST "bindings/%2f/e/outbox/q/$consumer" "{\"routing_key\": \"$topic\"}"
  done
}

broker_section() { printf '[rabbitmq]\nurl = "%s"\n' "$RABBITMQ_URL"; }

# broker_subscription CONSUMER: the end of its section, and the broker's.
broker_subscription() { printf 'queue = "%s"\n\n%s\n' "$1" "$(broker_section)"; }

# The API's counts are some seconds old, so the queues' own are asked for. They include the messages that a consumer has in hand.
broker_is_consumed() {
  local counts
  counts=$("$root/scripts/services" rabbitmqctl --dir "$work/services" list_queues --silent messages) || return 1
  if grep -qvx 0 <<< "$counts"; then return 1; fi
  # A message that came too often is applied from the table of dead letters.
  [ "$(sql "$(with_database "$url" "$stock")" -At -c "SELECT count(*) FROM walpost.dead_letter WHERE status NOT IN ('resolved', 'ignored')")" = 0 ]
}

broker_reader() { echo "RabbitMQ's own page: http://${management#*@}, user walpost, password in $work/services/rabbitmq/password"; }
