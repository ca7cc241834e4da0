# shellcheck shell=bash
# shellcheck disable=SC2034,SC2154 # Names that scripts/demo sets and reads.
# scripts/demo --exactly-once: the publisher is killed under load, and no event arrives twice.

kills=5
receipts_topic=${name//_/-}.receipts

once_section() { printf '[delivery]\nguarantee = "exactly-once"\nreceipts_topic = "%s"\n' "$receipts_topic"; }

# Transactions of ten events as SQL, until the file `writing` is gone.
steady_events() {
  local n key
  for ((n = 1; ; n++)); do
    [ -e "$work/writing" ] || return 0
    echo "BEGIN;"
    for key in {1..10}; do event "$key" "$n" OrderChanged "{\"order\": $key, \"version\": $n}"; done
    echo "COMMIT;"
    sleep 0.02
  done
}

has_published() { curl --silent --noproxy '*' "http://$listen/metrics" | grep '^walpost_events_published_total.* [1-9]' > /dev/null; }
is_slot_free() { ! is_streaming; }

show_once() {
  local n writer
  need_commands curl:curl
  title "walpost run under load, and $kills times kill -9"
  start_publisher
  touch "$work/writing"
  { steady_events | sql "$url" > /dev/null; } {lock}>&- &
  writer=$!
  for ((n = 1; n <= kills; n++)); do
    until_true 60 has_published || die "walpost run published nothing within 60 s"
    sleep "0.$((RANDOM % 10))"
    { kill -KILL "$publisher" && wait "$publisher"; } 2> /dev/null || true
    until_true 30 is_slot_free || die "PostgreSQL did not notice the kill within 30 s"
    start_publisher
    echo "kill $n: the next publisher skips $(sed -n 's/.*receipts read.* skipped=\([0-9]*\).*/\1/p' "$work/walpost.log" | tail -n 1) events that receipts name"
  done
  rm "$work/writing"
  wait "$writer"
  catch_up
  title "what Kafka's own consumer reads with --isolation-level read_committed"
  # Markers and aborted records have offsets too, so the consumer ends only when nothing more comes.
  read_back --isolation-level read_committed --timeout-ms 15000
  # It logs that timeout among the records, which have tabs.
  sed -i '/\t/!d' "$work/records"
  compare
}
