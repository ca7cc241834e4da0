# promtool test rules docker/prometheus/walpost.exclusions.test.yml
#
# All alerts that fire for a trouble, or for two together. Cases without walpost_not_ready have the metrics of 0.7.0.
# scripts/alerts does the same with real metrics.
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
        exp_samples: [{labels: '{alertname="WalpostStalled"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 26m
        exp_samples: [{labels: '{alertname="WalpostNotReady"}', value: 1}]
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
