# promtool test rules docker/prometheus/walpost.exclusions.test.yml
#
# All alerts that fire for a trouble, or for two together. Cases without walpost_not_ready have the metrics of 0.7.0.
# scripts/trials/alerts does the same with real metrics.
rule_files: [walpost.rules.yml]
evaluation_interval: 1m
tests:
  - name: A standby is dead, and later the publisher too
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x9 0x50}
      - {series: 'up{job="walpost",instance="b"}', values: 0x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="WalpostDown"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="WalpostDown"}', value: 1}]
  - name: A dead standby does not hide an outage of PostgreSQL
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'up{job="walpost",instance="b"}', values: 0x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 0x60}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="WalpostDown"}', value: 1}, {labels: '{alertname="WalpostNoPublisher"}', value: 1}]
  - name: Kafka is down, without a standby
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x60}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x60}
      - {series: 'walpost_slot_confirmed_lsn_bytes{job="walpost",instance="a"}', values: 9000x60}
      - {series: 'walpost_slot_confirmed_lag_bytes{job="walpost",instance="a"}', values: 0+5000x60}
      - {series: 'walpost_slot_info{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_oldest_unpublished_seconds{job="walpost",instance="a"}', values: 0+60x60}
      - {series: 'walpost_restarts_total{job="walpost",instance="a",reason="producer"}', values: 0+2x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{alertname="WalpostNotReady"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostNotReady"}', value: 1}]
  - name: PostgreSQL is down, and Kafka still is after its return
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 0x19 1x40}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x60}
      - {series: 'walpost_oldest_unpublished_seconds{job="walpost",instance="a"}', values: 0+60x60}
      - {series: 'walpost_restarts_total{job="walpost",instance="a",reason="stream"}', values: 0+6x19 114x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples: [{labels: '{alertname="WalpostNoPublisher"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 22m
        exp_samples: [{labels: '{alertname="WalpostNoPublisher"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: [{labels: '{alertname="WalpostNoPublisher"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 27m
        exp_samples: [{labels: '{alertname="WalpostNotReady"}', value: 1}]
  - name: Kafka goes down during a backfill
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x60}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x60}
      - {series: 'walpost_backfill_rows_sent{job="walpost",instance="a"}', values: 0+1000x9 9000x50}
      - {series: 'walpost_not_ready{job="walpost",instance="a",reason="kafka"}', values: 0x9 1x50}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="WalpostNotReady"}', value: 1}]
  - name: The search of a backfill keeps starting again
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x15}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x15}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x15}
      - {series: 'walpost_not_ready{job="walpost",instance="a",reason="backfill_search"}', values: 0 1 1 0 1 1 0 1 1 0 1 1 0 1 1 0}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 14m
        exp_samples: [{labels: '{alertname="WalpostNotReady"}', value: 1}]
  - name: One of two processes is down, and each is scraped every two minutes
    interval: 15s
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 0 _x7 0 _x7 0 _x7 0}
      - {series: 'up{job="walpost",instance="b"}', values: _ 1 _x7 1 _x7 1 _x7 1}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="WalpostDown"}[4m]))
        eval_time: 7m
        exp_samples: [{labels: '{instance="a"}', value: 1}]
  - name: The slot is lost
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 0x60}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x60}
      - {series: 'walpost_slot_confirmed_lsn_bytes{job="walpost",instance="a"}', values: 9000x60}
      - {series: 'walpost_slot_confirmed_lag_bytes{job="walpost",instance="a"}', values: 0+5000x60}
      - {series: 'walpost_slot_info{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_oldest_unpublished_seconds{job="walpost",instance="a"}', values: 0+60x60}
      - {series: 'walpost_slot_wal_status{job="walpost",instance="a",status="lost"}', values: 1x60}
      - {series: 'walpost_slot_wal_status{job="walpost",instance="b",status="lost"}', values: 1x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostSlotLost"}', value: 1}]
  - name: The slot nears its limit during an outage
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x60}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x60}
      - {series: 'walpost_slot_confirmed_lsn_bytes{job="walpost",instance="a"}', values: 9000x60}
      - {series: 'walpost_slot_confirmed_lag_bytes{job="walpost",instance="a"}', values: 0+5000x60}
      - {series: 'walpost_slot_info{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_oldest_unpublished_seconds{job="walpost",instance="a"}', values: 0+60x60}
      - {series: 'walpost_slot_limit_seconds{job="walpost",instance="a"}', values: 4800-60x60}
      - {series: 'walpost_slot_limit_seconds{job="walpost",instance="b"}', values: 4800-60x60}
      - {series: 'walpost_slot_wal_status{job="walpost",instance="a",status="unreserved"}', values: 0x39 1x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="WalpostNotReady"}', value: 1}, {labels: '{alertname="WalpostSlotFilling"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostNotReady"}', value: 1}, {labels: '{alertname="WalpostSlotNearLimit"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples: [{labels: '{alertname="WalpostNotReady"}', value: 1}, {labels: '{alertname="WalpostSlotNearLimit"}', value: 1}, {labels: '{alertname="WalpostSlotLost"}', value: 1}]
  - name: A backfill advances, and then stands still
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x60}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x60}
      - {series: 'walpost_slot_confirmed_lsn_bytes{job="walpost",instance="a"}', values: 9000x60}
      - {series: 'walpost_slot_confirmed_lag_bytes{job="walpost",instance="a"}', values: 0+5000x60}
      - {series: 'walpost_slot_info{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_oldest_unpublished_seconds{job="walpost",instance="a"}', values: 0+60x60}
      - {series: 'walpost_backfill_rows_sent{job="walpost",instance="a"}', values: 0+100x20 2000x39}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="WalpostBackfill"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="WalpostBackfill"}', value: 1}, {labels: '{alertname="WalpostNotReady"}', value: 1}]
  - name: The slot is missing, so the age of the oldest event is unknown
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x9 0x50}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 1x9 0x50}
      - {series: 'walpost_slot_info{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_oldest_unpublished_seconds{job="walpost",instance="a"}', values: 0x9 stale}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[44m30s]) == 45)
        eval_time: 57m
        exp_samples: [{labels: '{alertname="WalpostNoPublisher"}', value: 1}]
  - name: A backfill looks for its first row
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x60}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x60}
      - {series: 'walpost_slot_confirmed_lsn_bytes{job="walpost",instance="a"}', values: 9000x60}
      - {series: 'walpost_slot_confirmed_lag_bytes{job="walpost",instance="a"}', values: 0+5000x60}
      - {series: 'walpost_slot_info{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_oldest_unpublished_seconds{job="walpost",instance="a"}', values: 0+60x60}
      - {series: 'walpost_backfill_rows_sent{job="walpost",instance="a"}', values: 0x60}
      - {series: 'walpost_not_ready{job="walpost",instance="a",reason="backfill_search"}', values: 1x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostBackfill"}', value: 1}]
  - name: A topic is missing while others flow, and then they stop
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x60}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x60}
      - {series: 'walpost_waiting_rows{job="walpost",instance="a",topic="gone"}', values: 1+60x60}
      - {series: 'walpost_oldest_dead_letter_seconds{job="walpost",instance="a"}', values: 0x4 0+60x55}
      - {series: 'walpost_dead_letters{job="walpost",instance="a",status="pending"}', values: 0x4 0+20x55}
      - {series: 'walpost_not_ready{job="walpost",instance="a",reason="topic"}', values: 1x60}
      - {series: 'walpost_refused_dead_letters{job="walpost",instance="a"}', values: 0x60}
      - {series: 'walpost_events_published_total{job="walpost",instance="a",topic="order"}', values: 0+60x30 1800x29}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostTopicWaiting"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples: [{labels: '{alertname="WalpostTopicWaiting"}', value: 1}, {labels: '{alertname="WalpostNotReady"}', value: 1}]
  - name: A topic is missing, and an event is refused
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x60}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x60}
      - {series: 'walpost_waiting_rows{job="walpost",instance="a",topic="gone"}', values: 1+60x60}
      - {series: 'walpost_oldest_dead_letter_seconds{job="walpost",instance="a"}', values: 0x4 0+60x55}
      - {series: 'walpost_dead_letters{job="walpost",instance="a",status="pending"}', values: 0x4 0+20x55}
      - {series: 'walpost_events_published_total{job="walpost",instance="a",topic="order"}', values: 0+60x60}
      - {series: 'walpost_not_ready{job="walpost",instance="a",reason="topic"}', values: 1x60}
      - {series: 'walpost_refused_dead_letters{job="walpost",instance="a"}', values: 0x19 1x40}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples: [{labels: '{alertname="WalpostTopicWaiting"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 26m
        exp_samples: [{labels: '{alertname="WalpostTopicWaiting"}', value: 1}, {labels: '{alertname="WalpostDeadLetterOld"}', value: 1}, {labels: '{alertname="WalpostDeadLettersGrow"}', value: 1}]
  - name: A topic is missing, and nothing tells the reasons apart
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x60}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x60}
      - {series: 'walpost_waiting_rows{job="walpost",instance="a",topic="gone"}', values: 1+60x60}
      - {series: 'walpost_oldest_dead_letter_seconds{job="walpost",instance="a"}', values: 0x4 0+60x55}
      - {series: 'walpost_dead_letters{job="walpost",instance="a",status="pending"}', values: 0x4 0+20x55}
      - {series: 'walpost_events_published_total{job="walpost",instance="a",topic="order"}', values: 0+60x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="WalpostTopicWaiting"}', value: 1}, {labels: '{alertname="WalpostNotReady"}', value: 1}, {labels: '{alertname="WalpostDeadLetterOld"}', value: 1}, {labels: '{alertname="WalpostDeadLettersGrow"}', value: 1}]
  - name: A ready publisher has a backlog
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x60}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_slot_confirmed_lsn_bytes{job="walpost",instance="a"}', values: 9000x60}
      - {series: 'walpost_slot_confirmed_lag_bytes{job="walpost",instance="a"}', values: 0+5000x60}
      - {series: 'walpost_slot_info{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_oldest_unpublished_seconds{job="walpost",instance="a"}', values: 0+60x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostStalled"}', value: 1}]
  - name: Readiness comes and goes, so only the effect lasts
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 0 1 1 0 1 1 0 1 1 0 1 1 0 1 1 0 1 1 0 1 1 0 1 1}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0 0 1 0 0 1 0 0 1 0 0 1 0 0 1 0 0 1 0 0 1 0 0 1}
      - {series: 'walpost_slot_confirmed_lsn_bytes{job="walpost",instance="a"}', values: 9000x60}
      - {series: 'walpost_slot_confirmed_lag_bytes{job="walpost",instance="a"}', values: 0+5000x60}
      - {series: 'walpost_slot_info{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_oldest_unpublished_seconds{job="walpost",instance="a"}', values: 0+60x60}
      - {series: 'walpost_restarts_total{job="walpost",instance="a",reason="stream"}', values: 0+6x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="WalpostStalled"}', value: 1}, {labels: '{alertname="WalpostRestarting"}', value: 1}]
  - name: Only the standby cannot reach PostgreSQL
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x60}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="b",role="publisher"}', values: 0x60}
      - {series: 'walpost_oldest_unpublished_seconds{job="walpost",instance="b"}', values: 0+60x60}
      - {series: 'walpost_restarts_total{job="walpost",instance="b",reason="stream"}', values: 0+6x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="WalpostRestarting"}', value: 1}]
  - name: PostgreSQL restarts once
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x9 0 1x49}
      - {series: 'walpost_restarts_total{job="walpost",instance="a",reason="stream"}', values: 0x9 9 12x49}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  - name: A consumer's handler is down
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x60}
      - {series: 'walpost_consumer_ready{job="walpost",instance="a",consumer="stock"}', values: 0x60}
      - {series: 'walpost_consumer_ready{job="walpost",instance="b",consumer="stock"}', values: 0x60}
      - {series: 'walpost_consumer_oldest_unapplied_seconds{job="walpost",instance="a",consumer="stock"}', values: 0+60x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostConsumerNotReady"}', value: 1}]
  # Here and below, count_over_time gives the minutes in which an alert fired.
  - name: A standby is dead, and the publisher keeps crashing
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 0x20}
      - {series: 'up{job="walpost",instance="b"}', values: 1 0 0 1 0 0 1 0 0 1 0 0 0 0 1 0 0 0 0 1 0}
    promql_expr_test:
      - expr: count_over_time(count(ALERTS{alertstate="firing"})[1h:1m])
        eval_time: 20m
        exp_samples: [{labels: '{}', value: 19}]
  - name: Both processes keep crashing, in turn
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0}
      - {series: 'up{job="walpost",instance="b"}', values: 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0}
    promql_expr_test:
      - expr: count_over_time(count(ALERTS{alertstate="firing"})[1h:1m])
        eval_time: 19m
        exp_samples: [{labels: '{}', value: 9}]
  - name: The alert has no gap when the publisher dies after the standby
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 0x20}
      - {series: 'up{job="walpost",instance="b"}', values: 1x9 0x10}
    promql_expr_test:
      - expr: count_over_time(count(ALERTS{alertstate="firing"})[1h:1m])
        eval_time: 20m
        exp_samples: [{labels: '{}', value: 19}]
  - name: Both processes die at once
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x9 0x10}
      - {series: 'up{job="walpost",instance="b"}', values: 1x9 0x10}
    promql_expr_test:
      - expr: sum by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 20m
        exp_samples: [{labels: '{alertname="WalpostDown"}', value: 9}]
  - name: A new process takes a minute to answer
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x9 0 stale}
      - {series: 'up{job="walpost",instance="b"}', values: _x10 0 0 1x8}
    promql_expr_test:
      - expr: count_over_time(count(ALERTS{alertstate="firing"})[1h:1m])
        eval_time: 20m
        exp_samples: []
  - name: A lost slot in one namespace does not hide an outage in another
    interval: 1m
    input_series:
      - {series: 'walpost_slot_wal_status{job="walpost",instance="a",namespace="staging",status="lost"}', values: 1x10}
      - {series: 'walpost_ready{job="walpost",instance="a",namespace="staging"}', values: 0x10}
      - {series: 'walpost_not_ready{job="walpost",instance="a",namespace="staging",reason="paused"}', values: 1x10}
      - {series: 'up{job="walpost",instance="b",namespace="shop"}', values: 1x10}
      - {series: 'walpost_ready{job="walpost",instance="b",namespace="shop"}', values: 0x10}
      - {series: 'walpost_not_ready{job="walpost",instance="b",namespace="shop",reason="kafka"}', values: 1x10}
    promql_expr_test:
      - expr: count by (alertname, namespace) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="WalpostSlotLost",namespace="staging"}', value: 1}, {labels: '{alertname="WalpostNotReady",namespace="shop"}', value: 1}]
    alert_rule_test:
      - alertname: WalpostNotReady
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: walpost, namespace: shop, severity: critical}
            exp_annotations:
              summary: "No process of walpost is ready: Kafka is unavailable"
              description: "Events wait, some or all of them. The first line of the command says why."
              command: walpost status
              runbook: docs/operate/operations.md#check-the-status
  - name: The stream keeps failing, and then works
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x30}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 1x10}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x19 1x10}
    promql_expr_test:
      - expr: sum by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostNoPublisher"}', value: 18}]
  - name: The only topic is deleted
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x20}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 1x9 0x10}
      - {series: 'walpost_not_ready{job="walpost",instance="a",reason="topic"}', values: 0x9 1x10}
      - {series: 'walpost_waiting_rows{job="walpost",instance="a",topic="order"}', values: _x10 1+60x10}
      - {series: 'walpost_events_published_total{job="walpost",instance="a",topic="order"}', values: 0+60x10 600x9}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="WalpostNotReady"}', value: 1}, {labels: '{alertname="WalpostTopicWaiting"}', value: 1}]
  - name: A topic is missing beside one that has an event every eight minutes
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x30}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x30}
      - {series: 'walpost_not_ready{job="walpost",instance="a",reason="topic"}', values: 1x30}
      - {series: 'walpost_waiting_rows{job="walpost",instance="a",topic="gone"}', values: 1x30}
      - {series: 'walpost_events_published_total{job="walpost",instance="a",topic="order"}', values: 0 1x7 2x7 3x7 4x7}
    promql_expr_test:
      - expr: sum by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostTopicWaiting"}', value: 26}]
  - name: PostgreSQL crashes every five minutes
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x30}
      - {series: 'walpost_restarts_total{job="walpost",instance="a",reason="stream"}', values: 0x4 8x4 16x4 24x4 32x4 40x4 48}
    promql_expr_test:
      - expr: sum by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostRestarting"}', value: 18}]
  - name: Eight processes of a consumer restart in turn
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x30}
      - {series: 'walpost_consumer_ready{job="walpost",instance="a",consumer="stock"}', values: 1x1 0 1x27}
      - {series: 'walpost_consumer_ready{job="walpost",instance="b",consumer="stock"}', values: 1x2 0 1x26}
      - {series: 'walpost_consumer_ready{job="walpost",instance="c",consumer="stock"}', values: 1x3 0 1x25}
      - {series: 'walpost_consumer_ready{job="walpost",instance="d",consumer="stock"}', values: 1x4 0 1x24}
      - {series: 'walpost_consumer_ready{job="walpost",instance="e",consumer="stock"}', values: 1x5 0 1x23}
      - {series: 'walpost_consumer_ready{job="walpost",instance="f",consumer="stock"}', values: 1x6 0 1x22}
      - {series: 'walpost_consumer_ready{job="walpost",instance="g",consumer="stock"}', values: 1x7 0 1x21}
      - {series: 'walpost_consumer_ready{job="walpost",instance="h",consumer="stock"}', values: 1x8 0 1x20}
    promql_expr_test:
      - expr: sum by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 30m
        exp_samples: []
  - name: New processes of a consumer start in turn, and each takes four minutes
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x30}
      - {series: 'walpost_consumer_ready{job="walpost",instance="a",consumer="stock"}', values: _x1 0x3 1x25}
      - {series: 'walpost_consumer_ready{job="walpost",instance="b",consumer="stock"}', values: _x4 0x3 1x22}
      - {series: 'walpost_consumer_ready{job="walpost",instance="c",consumer="stock"}', values: _x7 0x3 1x19}
    promql_expr_test:
      - expr: sum by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 30m
        exp_samples: []
  - name: Two processes of a consumer are not ready in turn, again and again
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x30}
      - {series: 'walpost_consumer_ready{job="walpost",instance="a",consumer="stock"}', values: 0x4 1x4 0x4 1x4 0x4 1x4}
      - {series: 'walpost_consumer_ready{job="walpost",instance="b",consumer="stock"}', values: 1x4 0x4 1x4 0x4 1x4 0x4 1}
    promql_expr_test:
      - expr: sum by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 30m
        exp_samples: []
  - name: One process of a consumer is not ready for ten minutes, from the end of another's restart
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x30}
      - {series: 'walpost_consumer_ready{job="walpost",instance="a",consumer="stock"}', values: 1x1 0x2 1x25}
      - {series: 'walpost_consumer_ready{job="walpost",instance="b",consumer="stock"}', values: 1x4 0x9 1x15}
    promql_expr_test:
      - expr: sum by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostConsumerNotReady"}', value: 8}]
  - name: The alert has no gap when a consumer's process is replaced while its handler is down
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x30}
      - {series: 'walpost_consumer_ready{job="walpost",instance="a",consumer="stock"}', values: 0x9 stale}
      - {series: 'walpost_consumer_ready{job="walpost",instance="b",consumer="stock"}', values: _x10 0x9 1x10}
    promql_expr_test:
      - expr: sum by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostConsumerNotReady"}', value: 18}]
