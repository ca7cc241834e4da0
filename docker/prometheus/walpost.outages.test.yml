# promtool test rules docker/prometheus/walpost.outages.test.yml
#
# A trouble whose alert fires, and then an unrelated outage. An alert passes `count_over_time` only if it has fired in each minute
# of the window, with the same labels. `1x9` is ten samples, and `_x9` is nine minutes without one.
rule_files: [walpost.rules.yml]
evaluation_interval: 1m
tests:
  - name: A topic is missing, PostgreSQL restarts, the standby takes over, and the topic is created
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x45}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x19 0x25}
      - {series: 'walpost_role{job="walpost",instance="b",role="publisher"}', values: 0x20 1x24}
      - {series: 'walpost_waiting_rows{job="walpost",instance="a",topic="gone"}', values: 7x19 stale}
      - {series: 'walpost_waiting_rows{job="walpost",instance="b",topic="gone"}', values: _x22 7x7 stale}
      - {series: 'walpost_dead_letters{job="walpost",instance="a",status="pending"}', values: 7x19 stale}
      - {series: 'walpost_dead_letters{job="walpost",instance="b",status="pending"}', values: _x21 7x8 0x15}
      - {series: 'walpost_refused_dead_letters{job="walpost",instance="a"}', values: 0x19 stale}
      - {series: 'walpost_refused_dead_letters{job="walpost",instance="b"}', values: _x21 0x24}
      - {series: 'walpost_oldest_dead_letter_seconds{job="walpost",instance="a"}', values: 0+60x19 stale}
      - {series: 'walpost_oldest_dead_letter_seconds{job="walpost",instance="b"}', values: _x21 1260+60x8 0x15}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[14m30s]) == 15)
        eval_time: 29m
        exp_samples: [{labels: '{alertname="WalpostTopicWaiting"}', value: 1}]
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 29m
        exp_samples: [{labels: '{alertname="WalpostTopicWaiting"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 34m
        exp_samples: []
  - name: Ever more events wait for a topic, and PostgreSQL is down for ten minutes
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x40}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x19 0x9 1x10}
      - {series: 'walpost_waiting_rows{job="walpost",instance="a",topic="gone"}', values: 1+20x19 stale _x9 400+20x10}
      - {series: 'walpost_dead_letters{job="walpost",instance="a",status="pending"}', values: 1+20x19 stale _x9 400+20x10}
      - {series: 'walpost_refused_dead_letters{job="walpost",instance="a"}', values: 0x19 stale _x9 0x10}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 29m
        exp_samples: [{labels: '{alertname="WalpostTopicWaiting"}', value: 1}, {labels: '{alertname="WalpostNoPublisher"}', value: 1}]
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[24m30s]) == 25)
        eval_time: 40m
        exp_samples: [{labels: '{alertname="WalpostTopicWaiting"}', value: 1}]
  - name: An event is refused, PostgreSQL is down for ten minutes, and the event is ignored
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x95}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x69 0x9 1x15}
      - {series: 'walpost_dead_letters{job="walpost",instance="a",status="dead"}', values: 1x69 stale _x9 1x9 0x5}
      - {series: 'walpost_oldest_dead_letter_seconds{job="walpost",instance="a"}', values: 0+60x69 stale _x9 4800+60x9 0x5}
      - {series: 'walpost_held_keys{job="walpost",instance="a"}', values: 1x69 stale _x9 0 1x8 0x5}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[24m30s]) == 25)
        eval_time: 89m
        exp_samples: [{labels: '{alertname="WalpostDeadLetters"}', value: 1}, {labels: '{alertname="WalpostDeadLetterOld"}', value: 1}, {labels: '{alertname="WalpostKeysHeld"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 90m
        exp_samples: [{labels: '{alertname="WalpostKeysHeld"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 94m
        exp_samples: []
  - name: An outage brings back no alert that has ended
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x40}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x19 0x20}
      - {series: 'walpost_slot_info{job="walpost",instance="a"}', values: 1x19 stale}
      - {series: 'walpost_dead_letters{job="walpost",instance="a",status="pending"}', values: 0x19 stale}
      - {series: 'walpost_waiting_rows{job="walpost",instance="a",topic="gone"}', values: 7x9 stale}
      - {series: 'walpost_slot_limit_seconds{job="walpost",instance="a"}', values: 1800x9 stale}
      - {series: 'walpost_backfill_rows_sent{job="walpost",instance="a"}', values: 0+100x9 stale}
      - {series: 'walpost_oldest_dead_letter_seconds{job="walpost",instance="b"}', values: 600+60x9 stale}
      - {series: 'walpost_oldest_dead_letter_seconds{job="walpost",instance="a"}', values: _x10 0x9 stale}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{labels: '{alertname="WalpostTopicWaiting"}', value: 1}, {labels: '{alertname="WalpostSlotNearLimit"}', value: 1}, {labels: '{alertname="WalpostBackfill"}', value: 1}, {labels: '{alertname="WalpostDeadLetterOld"}', value: 1}]
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[25m]))
        eval_time: 40m
        exp_samples: [{labels: '{alertname="WalpostNoPublisher"}', value: 1}]
  - name: The slot fills up, PostgreSQL is down for ten minutes, and the forecast takes two more
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x40}
      - {series: 'walpost_slot_info{job="walpost",instance="a"}', values: 1x19 stale _x9 1x10}
      - {series: 'walpost_slot_limit_seconds{job="walpost",instance="a"}', values: 7200x19 stale _x11 7200x8}
      - {series: 'walpost_slot_catalog_xmin_age{job="walpost",instance="a"}', values: 6e8x19 stale _x9 6e8x10}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[24m30s]) == 25)
        eval_time: 40m
        exp_samples: [{labels: '{alertname="WalpostSlotFilling"}', value: 1}, {labels: '{alertname="WalpostCatalogXminOld"}', value: 1}]
  - name: The slot is about to be lost, and PostgreSQL is down for ten minutes
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x40}
      - {series: 'walpost_slot_info{job="walpost",instance="a"}', values: 1x19 stale _x9 1x10}
      - {series: 'walpost_slot_limit_seconds{job="walpost",instance="a"}', values: 60x19 stale _x9 60x10}
      - {series: 'walpost_slot_wal_status{job="walpost",instance="a",status="unreserved"}', values: 1x19 stale _x9 1x10}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[24m30s]) == 25)
        eval_time: 40m
        exp_samples: [{labels: '{alertname="WalpostSlotNearLimit"}', value: 1}, {labels: '{alertname="WalpostSlotLost"}', value: 1}]
  - name: A backfill keeps much WAL, delayed events are stuck, and PostgreSQL is down for ten minutes
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x40}
      - {series: 'walpost_slot_info{job="walpost",instance="a"}', values: 1x19 stale _x9 1x10}
      - {series: 'walpost_backfill_rows_sent{job="walpost",instance="a"}', values: 500x19 stale _x9 500x10}
      - {series: 'walpost_slot_retained_wal_bytes{job="walpost",instance="a"}', values: 2e10x19 stale _x9 2e10x10}
      - {series: 'walpost_delayed_failed_rows{job="walpost",instance="a",outbox="outbox"}', values: 1x19 stale _x9 0 1x9}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[24m30s]) == 25)
        eval_time: 40m
        exp_samples: [{labels: '{alertname="WalpostBackfill"}', value: 1}, {labels: '{alertname="WalpostSlotUnlimited"}', value: 1}, {labels: '{alertname="WalpostDelayedStuck"}', value: 1}]
  - name: A backlog is old, and PostgreSQL restarts
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x30}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 1x19 0 1x9}
      - {series: 'walpost_slot_info{job="walpost",instance="a"}', values: 1x19 stale 1x9}
      - {series: 'walpost_oldest_unpublished_seconds{job="walpost",instance="a"}', values: 0+60x30}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[14m30s]) == 15)
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostStalled"}', value: 1}]
  - name: The slot is stuck, and PostgreSQL restarts
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x30}
      - {series: 'walpost_slot_confirmed_lsn_bytes{job="walpost",instance="a"}', values: 9000x19 stale 9000x9}
      - {series: 'walpost_slot_confirmed_lag_bytes{job="walpost",instance="a"}', values: 0+100x19 stale 2100+100x9}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[14m30s]) == 15)
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostSlotStuck"}', value: 1}]
  - name: Nothing reads the slot, and PostgreSQL restarts
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x30}
      - {series: 'pg_replication_slots_slot_is_active{job="walpost",slot_name="walpost"}', values: 0x19 stale 0x9}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[14m30s]) == 15)
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostSlotUnwatched"}', value: 1}]
  - name: Kafka is down, and walpost is restarted
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x19 0 1x14}
      - {series: 'walpost_ready{job="walpost",instance="a"}', values: 0x19 stale 0x9 1x4}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[14m30s]) == 15)
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostNotReady"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 31m
        exp_samples: []
  - name: The publisher has paused, and walpost is restarted
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x19 0 1x9}
      - {series: 'walpost_role{job="walpost",instance="a",role="publisher"}', values: 0x19 stale 0x9}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[14m30s]) == 15)
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostNoPublisher"}', value: 1}]
  - name: A consumer has dead letters, and its process is replaced
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x80}
      - {series: 'walpost_consumer_dead_letters{job="walpost",instance="a",consumer="stock",status="dead"}', values: 1x69 stale}
      - {series: 'walpost_consumer_dead_letters{job="walpost",instance="b",consumer="stock",status="dead"}', values: _x72 1x7 0}
      - {series: 'walpost_consumer_dead_letters{job="walpost",instance="a",consumer="stock",status="held"}', values: 3x69 stale}
      - {series: 'walpost_consumer_dead_letters{job="walpost",instance="b",consumer="stock",status="held"}', values: _x72 3x7 0}
      - {series: 'walpost_consumer_oldest_dead_letter_seconds{job="walpost",instance="a",consumer="stock"}', values: 900x69 stale}
      - {series: 'walpost_consumer_oldest_dead_letter_seconds{job="walpost",instance="b",consumer="stock"}', values: _x72 900x7 0}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[14m30s]) == 15)
        eval_time: 79m
        exp_samples: [{labels: '{alertname="WalpostConsumerDeadLetters"}', value: 1}, {labels: '{alertname="WalpostConsumerKeysHeld"}', value: 1}, {labels: '{alertname="WalpostConsumerDeadLetterOld"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples: []
  - name: One consumer is behind, another is not ready, and walpost is restarted
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x19 0 1x14}
      - {series: 'walpost_consumer_oldest_unapplied_seconds{job="walpost",instance="a",consumer="stock"}', values: 900x19 stale 0+60x9 5x4}
      - {series: 'walpost_consumer_ready{job="walpost",instance="a",consumer="mail"}', values: 0x19 stale 0x9 1x4}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[14m30s]) == 15)
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostConsumerBehind"}', value: 1}, {labels: '{alertname="WalpostConsumerNotReady"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: []
  - name: A consumer with a backlog restarts every four minutes, and another keeps up with much traffic
    interval: 1m
    input_series:
      - {series: 'walpost_consumer_oldest_unapplied_seconds{job="walpost",instance="a",consumer="stock"}', values: 0+60x2 stale 0+60x2 stale 0+60x2 stale 0+60x2 stale 0+60x2 stale}
      - {series: 'walpost_consumer_lag_records{job="walpost",instance="a",consumer="stock",partition="0"}', values: 50000x2 stale 50000x2 stale 50000x2 stale 50000x2 stale 50000x2 stale}
      - {series: 'walpost_consumer_events_total{job="walpost",instance="a",consumer="stock",result="applied"}', values: 0+100x2 stale 0+100x2 stale 0+100x2 stale 0+100x2 stale 0+100x2 stale}
      - {series: 'walpost_consumer_lag_records{job="walpost",instance="b",consumer="mail",partition="0"}', values: 50000x19}
      - {series: 'walpost_consumer_events_total{job="walpost",instance="b",consumer="mail",result="applied"}', values: 0+60000x19}
    promql_expr_test:
      - expr: count by (alertname, consumer) (ALERTS{alertstate="firing",consumer!=""})
        eval_time: 18m
        exp_samples: [{labels: '{alertname="WalpostConsumerBehind",consumer="stock"}', value: 1}]
  - name: Clean-up fails, and walpost is restarted
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x69 0 1x9}
      - {series: 'walpost_cleanup_last_success_timestamp_seconds{job="walpost",instance="a",outbox="outbox"}', values: -100000x69 stale -100000x9}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[14m30s]) == 15)
        eval_time: 80m
        exp_samples: [{labels: '{alertname="WalpostCleanupStale"}', value: 1}]
  - name: Events are slow, and the first ones after a restart of walpost take some minutes
    interval: 1m
    input_series:
      - {series: 'up{job="walpost",instance="a"}', values: 1x19 0 1x14}
      - {series: 'walpost_publish_latency_seconds_bucket{job="walpost",instance="a",le="5"}', values: 0x19 stale 0x14}
      - {series: 'walpost_publish_latency_seconds_bucket{job="walpost",instance="a",le="15"}', values: 0+60x19 stale 0x3 60+60x10}
      - {series: 'walpost_publish_latency_seconds_bucket{job="walpost",instance="a",le="+Inf"}', values: 0+60x19 stale 0x3 60+60x10}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[14m30s]) == 15)
        eval_time: 30m
        exp_samples: [{labels: '{alertname="WalpostSlow"}', value: 1}]
