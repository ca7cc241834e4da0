# shellcheck shell=bash
# shellcheck disable=SC2034,SC2154 # Names that scripts/demo sets and reads.
# scripts/demo --schemas: a real registry has an Avro schema for the topic. One event fits it. Another one is refused, and
# is sent once a new version of the schema allows it.

fields='{"name": "order", "type": "long"},
  {"name": "total", "type": {"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2}}'

# The end of section [[outbox]], and the registry's.
schema_settings() { printf 'format = "avro"\n\n[registry]\nurl = "%s"\n' "$REGISTRY_URL"; }

# register FIELDS: a new version of the topic's subject.
register() {
  local schema="{\"type\": \"record\", \"name\": \"Order\", \"fields\": [${1//$'\n'/}]}"
  echo "$schema"
  curl --silent --show-error --fail --noproxy '*' -o /dev/null -H 'content-type: application/vnd.schemaregistry.v1+json' \
    --data "{\"schema\": \"${schema//\"/\\\"}\"}" "$REGISTRY_URL/subjects/$topic-value/versions"
}

show_and_run() { sql "$url" --echo-queries; }

letters() { sql "$url" -At -c "SELECT id FROM walpost.dead_letter WHERE status = '$1'"; }
has_letter() { [ -n "$(letters "$1")" ]; }

show_schemas() {
  local letter
  need_commands curl:curl
  title "version 1 of subject $topic-value, and two events: the second has a field that the schema lacks"
  register "$fields"
  event 1 1 OrderPlaced '{"order": 1, "total": 19.90}' | show_and_run
  event 2 1 OrderPlaced '{"order": 2, "total": 5.00, "voucher": "ten percent"}' | show_and_run
  title "walpost run: one record, and one dead letter"
  start_publisher
  until_true 60 has_letter pending || die "the second event did not become a dead letter"
  catch_up
  [ "$(count_records)" = 1 ] || die "the topic has $(count_records) records, not 1"
  letter=$(letters pending)
  walpost dead-letters show "$letter"
  title "version 2 has the field; walpost dead-letters replay $letter"
  register "$fields"', {"name": "voucher", "type": ["null", "string"], "default": null}'
  walpost dead-letters replay "$letter"
  until_true 60 has_letter resolved || die "the dead letter was not sent"
  [ "$(count_records)" = 2 ] || die "the topic has $(count_records) records, not 2"
  echo "both events are in the topic"
}
