# shellcheck shell=bash
# shellcheck disable=SC2034,SC2154 # Names that scripts/demo sets and reads.
# scripts/demo --orders: customers repeat their requests to a shop, whose events reserve stock through a SQL function and
# keep a projection in Valkey. A delayed event cancels each order that is not paid in time. All parts are killed again and
# again. The programs are in scripts/lib/demo.d.

orders=200
stock=${name}_stock
programs=$root/scripts/lib/demo.d
consumers=(inventory projection deadlines)
declare -A part=()

need_valkey() {
  valkey=$(command -v valkey-server || command -v redis-server) || {
    conda_program valkey-9 "installing Valkey" valkey-server=9
    valkey=$(cache)/valkey-9/bin/valkey-server
  }
}

ask_valkey() { "${valkey%-server}-cli" -h 127.0.0.1 -p "$valkey_port" --raw "$@"; }

# configure_consumer NAME DATABASE LINE…
configure_consumer() {
  (umask 077 && cat > "$work/$1.toml") << TOML
[postgres]
url = '$(with_database "$url" "$2")'

[[consumer]]
name = "$name-$1"
event_id = "$id_header"
$(printf '%s\n' "${@:3}")
$(broker_subscription "$1")

[http]
listen = ""
TOML
}

# start_part NAME: its process id is in part[NAME].
start_part() {
  local python=("$venv/bin/python" -B -X "demo=$work")
  case $1 in
    publisher) "$binary" --config "$config" run >> "$work/walpost.log" 2>&1 {lock}>&- & ;;
    shop) SHOP_DATABASE=$url "${python[@]}" "$programs/shop.py" "$shop_port" >> "$work/shop.log" 2>&1 {lock}>&- & ;;
    receiver) "${python[@]}" "$programs/projection.py" "$receiver_port" "$valkey_port" >> "$work/receiver.log" 2>&1 {lock}>&- & ;;
    # Its arguments stay in the list of processes, where stop_orders looks for them.
    # By default it acknowledges writes that it keeps in memory while the disk is busy, and a kill loses those.
    valkey) "$valkey" --dir "$work/valkey" --bind 127.0.0.1 --port "$valkey_port" --appendonly yes --appendfsync always --set-proc-title no >> "$work/valkey.log" 2>&1 {lock}>&- & ;;
    *) "$binary" --config "$work/$1.toml" consume >> "$work/$1.log" 2>&1 {lock}>&- & ;;
  esac
  part[$1]=$!
}

kill_part() {
  kill -s KILL "${part[$1]}" 2> /dev/null || true
  wait "${part[$1]}" 2> /dev/null || true
}

prepare_orders() {
  stop_orders
  need_valkey
  need_python "$programs/requirements.txt" "$(cache)"
  shop_port=$(free_port) receiver_port=$(free_port) valkey_port=$(free_port)
  rm -rf "$work/valkey"
  mkdir "$work/valkey"
  sql "$url" -v is_debezium="$(if [ "$preset" = debezium ]; then echo on; else echo off; fi)" -f "$programs/shop.sql"
  sql "$admin" -c "CREATE DATABASE $stock OWNER \"$(sql "$DATABASE_URL" -At -c 'SELECT current_user')\""
  configure_consumer inventory "$stock" 'function = "public.on_order"'
  configure_consumer projection "$stock" 'handler = "http"' "url = \"http://127.0.0.1:$receiver_port/orders\""
  configure_consumer deadlines "$name" 'function = "public.on_deadline"'
  "$binary" --config "$work/inventory.toml" init
  sql "$(with_database "$url" "$stock")" -f "$programs/stock.sql"
}

# Kills one after the other while orders are placed.
place_orders() {
  local names=(shop publisher "${consumers[@]}" receiver valkey) victim kills=0 buying
  for victim in "${names[@]}"; do start_part "$victim"; done
  "$venv/bin/python" -B -X "demo=$work" "$programs/customers.py" "$shop_port" "$orders" > "$work/answered" {lock}>&- &
  buying=$!
  while kill -0 "$buying" 2> /dev/null; do
    sleep "0.$((RANDOM % 10))"
    victim=${names[RANDOM % ${#names[@]}]}
    kill_part "$victim"
    start_part "$victim"
    kills=$((kills + 1))
  done
  wait "$buying" || die "the customers failed"
  publisher=${part[publisher]}
  echo "$kills processes were killed and started again"
}

# Repeats, which the consumers' inboxes recognise, and new events with old versions, which the projection must refuse.
send_old_events() {
  walpost replay --to-seq "$(sql "$url" -At -c "SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY seq) FROM $table")"
  late=$(sql "$url" -At -c "SELECT announce((id, article, 'Paid', 2)) FROM orders WHERE state = 'Shipped'" | wc -l)
  echo "a late job announces $late shipped orders as paid"
}

is_settled() {
  [ "$(sql "$url" -At -c "SELECT EXISTS (SELECT FROM orders WHERE state = 'Placed' UNION ALL SELECT FROM outbox_delayed)")" = f ]
}

cancel_unpaid() {
  until_true 60 is_settled || die "unpaid orders were not cancelled within 60 s; the logs are in $work"
  catch_up
  count_events
  [ "$(sql "$url" -At -c "SELECT (SELECT sum(version) FROM orders) + $late = (SELECT count(*) FROM $table WHERE $type_column <> 'PaymentOverdue')")" = t ] ||
    die "the outbox does not have one event for each version of an order, besides the late ones"
}

compare_orders() {
  local older
  sql "$url" -At -F ' ' -c "SELECT id, article, state, version FROM orders ORDER BY id" > "$work/ordered"
  diff "$work/ordered" <(sort -n "$work/answered") || die "the answers to the customers (>) are not the orders (<)"
  diff "$work/ordered" <(ask_valkey HVALS orders | sort -n) || die "the projection (>) is not the orders (<)"
  sql "$url" -At -F ' ' -c "SELECT article, count(*) FILTER (WHERE state <> 'Cancelled') FROM orders GROUP BY 1 ORDER BY 1" > "$work/placed"
  sql "$(with_database "$url" "$stock")" -At -F ' ' -c "SELECT article, reserved FROM stock ORDER BY 1" > "$work/reserved"
  diff "$work/placed" "$work/reserved" || die "the reserved stock (>) is not that of the paid orders (<)"
  paste -d ' ' "$work/placed" <(cut -d ' ' -f 2 "$work/reserved") |
    awk 'BEGIN { printf "%-10s%8s%10s\n", "article", "paid", "reserved" } { printf "%-10s%8d%10d\n", $1, $2, $3 }'
  older=$(ask_valkey GET older)
  [ "${older:-0}" -ge "$late" ] || die "only ${older:-0} of the $late older versions reached the projection"
  echo "$(wc -l < "$work/ordered") orders: the same in the answers, the database and Valkey, which refused $older older versions"
}

show_orders() {
  title "$orders orders by repeated requests, while shop, publisher, consumers, receiver and Valkey are killed"
  prepare_orders
  place_orders
  catch_up
  title "old events come once more, and old versions come late"
  send_old_events
  title "a delayed event cancels each order that was not paid within 2 s, which frees its stock"
  cancel_unpaid
  title "what the consumers made of it"
  until_true 60 broker_is_consumed || die "the consumers did not catch up within 60 s; their logs are in $work"
  compare_orders
}

stop_orders() {
  local consumer
  for consumer in "${consumers[@]}"; do stop_process --config "$work/$consumer.toml" TERM KILL; done
  stop_process -X "demo=$work" TERM KILL
  stop_process --dir "$work/valkey" TERM KILL
}

forget_orders() {
  if [ -n "$given_postgres" ]; then sql "$admin" -c "DROP DATABASE $stock"; fi
}
