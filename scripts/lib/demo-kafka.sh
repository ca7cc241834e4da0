# shellcheck shell=bash
# shellcheck disable=SC2034,SC2154 # Names that scripts/demo sets and reads.
# What scripts/demo does with Kafka. demo-rabbitmq.sh has the same functions.

broker=Kafka
given_broker=${KAFKA_BROKERS:+yes}

broker_create() {
  kafka_install
  kafka_tool org.apache.kafka.tools.TopicCommand --bootstrap-server "$KAFKA_BROKERS" --create --topic "$topic" --partitions 3 > /dev/null
}

broker_section() { printf '[kafka]\nbrokers = "%s"\n' "$KAFKA_BROKERS"; }

# broker_subscription CONSUMER: the end of its section, and the broker's.
broker_subscription() {
  cat << TOML
topic = "$topic"
from = "earliest"

$(broker_section)

[kafka.properties]
"session.timeout.ms" = "6000"   # A killed consumer is missed soon.
TOML
}

broker_is_consumed() {
  local consumer lags
  for consumer in "${consumers[@]}"; do
    lags=$("$binary" --config "$work/$consumer.toml" status --json | grep -o '"lag": *[0-9]*') || return 1
    if grep -qv ': *0$' <<< "$lags"; then return 1; fi
  done
}

broker_reader() { echo "scripts/services tool org.apache.kafka.tools.consumer.ConsoleConsumer --bootstrap-server $KAFKA_BROKERS --topic $topic"; }

broker_remove() {
  local consumer
  for consumer in "${consumers[@]}"; do
    kafka_tool org.apache.kafka.tools.consumer.group.ConsumerGroupCommand --bootstrap-server "$KAFKA_BROKERS" --delete --group "$name-$consumer"
  done
  kafka_tool org.apache.kafka.tools.TopicCommand --bootstrap-server "$KAFKA_BROKERS" --delete --topic "$topic${with_once:+|$receipts_topic}"
}
