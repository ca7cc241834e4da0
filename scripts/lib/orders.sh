# shellcheck shell=bash
# shellcheck disable=SC2034,SC2154 # Names that scripts/demo sets and reads.
# scripts/demo --orders: orders are placed while publisher, consumers and receiver are killed again and again. Afterwards the
# stock that a SQL function has reserved, and the sales that a receiver has counted, are those of the orders. Needs common.sh.

articles=(tea coffee cocoa)
stock=${name}_stock
declare -A part=()

# transactions FIRST: every $writers-th order from FIRST, as SQL.
transactions() {
  local n article
  for ((n = $1; n <= orders; n += writers)); do
    article=${articles[n % 3]}
    echo "SELECT pg_sleep(0.1); BEGIN; INSERT INTO orders (id, customer, cents, article) VALUES ($n, 'customer-$((n % 25))', 500, '$article');"
    event "$n" 1 OrderPlaced "{\"order\": $n, \"article\": \"$article\"}"
    if [ $((n % 10)) = 0 ]; then echo "ROLLBACK;"; else echo "COMMIT;"; fi
  done
}

# configure_consumer NAME LINE…
configure_consumer() {
  (umask 077 && cat > "$work/$1.toml") << TOML
[postgres]
url = '$(with_database "$url" "$stock")'

[[consumer]]
name = "$name-$1"
topic = "$topic"
from = "earliest"
$(printf '%s\n' "${@:2}")

[kafka]
brokers = "$KAFKA_BROKERS"

[kafka.properties]
"session.timeout.ms" = "6000"   # A killed consumer is missed soon.

[http]
listen = ""
TOML
}

# start_part NAME: its process id is in part[NAME].
start_part() {
  case $1 in
    publisher) "$binary" --config "$config" run >> "$work/walpost.log" 2>&1 {lock}>&- & ;;
    receiver) (cd "$work" && exec python3 -u "$work/receiver.py" >> "$work/receiver.log" 2>&1 {lock}>&-) & ;;
    *) "$binary" --config "$work/$1.toml" consume >> "$work/$1.log" 2>&1 {lock}>&- & ;;
  esac
  part[$1]=$!
}

kill_part() {
  kill -s KILL "${part[$1]}" 2> /dev/null || true
  wait "${part[$1]}" 2> /dev/null || true
}

prepare_orders() {
  local port
  need_commands python3:python3
  port=$(free_port)
  sql "$url" -c "ALTER TABLE orders ADD article text"
  sql "$admin" -c "CREATE DATABASE $stock OWNER \"$(sql "$DATABASE_URL" -At -c 'SELECT current_user')\""
  configure_consumer inventory 'function = "public.on_order"'
  configure_consumer projection 'handler = "http"' "url = \"http://localhost:$port/events\""
  "$binary" --config "$work/inventory.toml" init
  sql "$(with_database "$url" "$stock")" -c "CREATE TABLE public.stock (article text PRIMARY KEY, reserved integer NOT NULL)" -c '
    CREATE FUNCTION public.on_order(e walpost.event) RETURNS void LANGUAGE sql AS $$
      INSERT INTO public.stock VALUES ((e).payload->>'"'article'"', 1) ON CONFLICT (article) DO UPDATE SET reserved = stock.reserved + 1
    $$'
  # The one of the manual.
  rm -f "$work/sold.db"
  # shellcheck disable=SC2016 # These are no expansions.
  sed -n '/^```python$/,/^```$/{/^```/!p}' "$root/docs/consume.md" | sed "s/8080/$port/" > "$work/receiver.py"
}

# Kills one after the other while orders are placed.
place_orders() {
  local names=(publisher inventory projection receiver) victim kills=0 writing
  publisher=''
  for victim in "${names[@]}"; do start_part "$victim"; done
  run_orders &
  writing=$!
  while kill -0 "$writing" 2> /dev/null; do
    sleep "0.$((RANDOM % 10))"
    victim=${names[RANDOM % 4]}
    kill_part "$victim"
    start_part "$victim"
    kills=$((kills + 1))
  done
  wait "$writing"
  publisher=${part[publisher]}
  echo "$kills processes were killed and started again"
}

consumers_are_done() {
  local consumer lags
  for consumer in inventory projection; do
    lags=$("$binary" --config "$work/$consumer.toml" status --json | grep -o '"lag": *[0-9]*') || return 1
    if grep -qv ': *0$' <<< "$lags"; then return 1; fi
  done
}

compare_orders() {
  sql "$url" -At -F ' ' -c "SELECT article, count(*) FROM orders GROUP BY 1 ORDER BY 1" > "$work/placed"
  sql "$(with_database "$url" "$stock")" -At -F ' ' -c "SELECT article, reserved FROM stock ORDER BY 1" > "$work/reserved"
  python3 -c 'import sqlite3, sys
for row in sqlite3.connect(sys.argv[1]).execute("SELECT article, count FROM sold ORDER BY 1"): print(*row)' "$work/sold.db" > "$work/sold"
  paste -d ' ' "$work/placed" <(cut -d ' ' -f 2 "$work/reserved") <(cut -d ' ' -f 2 "$work/sold") |
    awk 'BEGIN { printf "%-10s%8s%10s%6s\n", "article", "orders", "reserved", "sold" } { printf "%-10s%8d%10d%6d\n", $1, $2, $3, $4 }'
  diff "$work/placed" "$work/reserved" || die "the reserved stock (>) is not that of the orders (<)"
  diff "$work/placed" "$work/sold" || die "the counted sales (>) are not those of the orders (<)"
}

stop_orders() {
  local consumer
  for consumer in inventory projection; do stop_process --config "$work/$consumer.toml" TERM KILL; done
  stop_process -u "$work/receiver.py" TERM KILL
}

forget_orders() {
  local consumer
  if [ -n "$given_postgres" ]; then sql "$admin" -c "DROP DATABASE $stock"; fi
  if [ -n "$given_kafka" ]; then
    for consumer in inventory projection; do
      kafka_tool org.apache.kafka.tools.consumer.group.ConsumerGroupCommand --bootstrap-server "$KAFKA_BROKERS" --delete --group "$name-$consumer"
    done
  fi
}
