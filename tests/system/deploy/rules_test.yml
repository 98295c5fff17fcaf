# promtool tests for deploy/prometheus/rules.yml. Each scenario lists exactly the alerts that fire at a given time.
rule_files: [../../../deploy/prometheus/rules.yml]
evaluation_interval: 15s

tests:
  - name: no alert for old dead tasks or a paused queue
    interval: 15s
    input_series:
      - {series: 'up{job="tq", instance="a"}', values: "1x240"}
      - {series: 'tq_raft_is_leader{job="tq", instance="a"}', values: "1x240"}
      - {series: 'tq_raft_is_leader{job="tq", instance="b"}', values: "0x240"}
      - {series: 'tq_raft_peer_reachable{job="tq", instance="a", peer="b"}', values: "1x240"}
      - {series: 'tq_raft_applied_index{job="tq", instance="a"}', values: "0+900x240"}
      - {series: 'tq_raft_applied_index{job="tq", instance="b"}', values: "0+895x240"}
      - {series: 'tq_disk_is_low{job="tq", instance="a"}', values: "0x240"}
      - {series: 'tq_disk_free_bytes{job="tq", instance="a"}', values: "9000000000x240"}
      - {series: 'tq_clock_is_wrong{job="tq", instance="a"}', values: "0x240"}
      - {series: 'tq_tasks_total{job="tq", instance="a", queue="mail", event="dead"}', values: "3x240"}
      - {series: 'tq_queue_oldest_ready_seconds{job="tq", instance="a", queue="mail"}', values: "0+15x30 0x210"}
      - {series: 'tq_queue_oldest_ready_seconds{job="tq", instance="a", queue="held"}', values: "0+15x240"}
      - {series: 'tq_queue_paused{job="tq", instance="a", queue="mail"}', values: "0x240"}
      - {series: 'tq_queue_paused{job="tq", instance="a", queue="held"}', values: "1x240"}
    promql_expr_test:
      - {eval_time: 20m, expr: 'ALERTS{alertstate="firing"}', exp_samples: []}
      - {eval_time: 60m, expr: 'ALERTS{alertstate="firing"}', exp_samples: []}

  - name: the leader is down and no election succeeds
    interval: 15s
    input_series:
      - {series: 'up{job="tq", instance="a"}', values: "1x4 0x40"}
      - {series: 'up{job="tq", instance="b"}', values: "1x44"}
      - {series: 'tq_raft_is_leader{job="tq", instance="a"}', values: "1x4 stale"}
      - {series: 'tq_raft_is_leader{job="tq", instance="b"}', values: "0x44"}
      - {series: 'tq_raft_peer_reachable{job="tq", instance="b", peer="a"}', values: "1x4 0x40"}
    promql_expr_test:
      - {eval_time: 75s, expr: 'ALERTS{alertstate="firing"}', exp_samples: []}
      - eval_time: 2m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqNoLeader"}', value: 1}
      - eval_time: 5m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqNoLeader"}', value: 1}
          - {labels: '{alertname="TqNodeDown"}', value: 1}
          - {labels: '{alertname="TqPeerUnreachable"}', value: 1}

  - name: the pods of one cluster are gone
    interval: 15s
    input_series:
      - {series: 'up{job="tq-shop", instance="a"}', values: "1x8 stale"}
      - {series: 'tq_raft_is_leader{job="tq-shop", instance="a"}', values: "1x8 stale"}
      - {series: 'up{job="tq-mail", instance="b"}', values: "1x8 stale"}
      - {series: 'tq_raft_is_leader{job="tq-mail", instance="b"}', values: "1x8 stale"}
      - {series: 'up{job="tq-mail", instance="c"}', values: "_x9 1x240"}
      - {series: 'tq_raft_is_leader{job="tq-mail", instance="c"}', values: "_x9 1x240"}
    promql_expr_test:
      - {eval_time: 2m, expr: 'ALERTS{alertstate="firing"}', exp_samples: []}
      - eval_time: 30m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqNoLeader", job="tq-shop"}', value: 1}

  - name: one cluster is down and another is healthy
    interval: 15s
    input_series:
      - {series: 'up{job="tq-shop", instance="a"}', values: "0x40"}
      - {series: 'up{job="tq-mail", instance="b"}', values: "1x40"}
      - {series: 'tq_raft_is_leader{job="tq-mail", instance="b"}', values: "1x40"}
    alert_rule_test:
      - eval_time: 1m
        alertname: TqNoLeader
        exp_alerts:
          - exp_labels: {job: tq-shop, severity: page}
            exp_annotations:
              summary: "tq-shop has no leader and cannot accept tasks"
              description: Restart nodes with their original disks until a majority is running. `tq cluster-status` lists the missing nodes.

  - name: a follower stops replicating
    interval: 15s
    input_series:
      - {series: 'tq_raft_applied_index{job="tq", instance="a"}', values: "0+900x40"}
      - {series: 'tq_raft_applied_index{job="tq", instance="b"}', values: "0+900x4 3600x36"}
    promql_expr_test:
      - {eval_time: 3m, expr: 'ALERTS{alertstate="firing"}', exp_samples: []}
      - eval_time: 6m
        expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqNodeBehind", instance="b"}', value: 1}

  - name: a cluster has lost its fault tolerance, unlike a standalone node
    interval: 15s
    input_series:
      - {series: 'tq_nodes_may_fail{job="tq", instance="a"}', values: "1x20 0x60"}
      - {series: 'tq_nodes_may_fail{job="single", instance="s"}', values: "0x80"}
      - {series: 'tq_raft_is_leader{job="tq", instance="a"}', values: "1x80"}
      - {series: 'tq_raft_is_leader{job="tq", instance="b"}', values: "0x80"}
      - {series: 'tq_raft_is_leader{job="single", instance="s"}', values: "1x80"}
    promql_expr_test:
      - {eval_time: 14m, expr: 'ALERTS{alertstate="firing"}', exp_samples: []}
      - eval_time: 16m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqNoneMayFail", job="tq"}', value: 1}

  - name: a disk fills up, and is full
    interval: 5m
    input_series:
      - {series: 'tq_disk_free_bytes{job="tq", instance="a"}', values: "20000000000-100000000x30"}
      - {series: 'tq_disk_is_low{job="tq", instance="a"}', values: "0x25 1x5"}
    promql_expr_test:
      - eval_time: 2h
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqDiskFills"}', value: 1}
      - eval_time: 140m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqDiskFills"}', value: 1}
          - {labels: '{alertname="TqDiskLow"}', value: 1}

  - name: two nodes disagree with a third one
    interval: 15s
    input_series:
      - {series: 'tq_replicas_disagreeing{job="tq", instance="a"}', values: "0 1x20"}
      - {series: 'tq_replicas_disagreeing{job="tq", instance="b"}', values: "0 1x20"}
    promql_expr_test:
      - eval_time: 2m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqReplicasDisagree"}', value: 1}

  - name: a running node reports corrupt data
    interval: 15s
    input_series:
      - {series: 'tq_replicas_corrupt{job="tq", instance="a"}', values: "0 1x20"}
      - {series: 'tq_replicas_corrupt{job="tq", instance="b"}', values: "0 1x20"}
    promql_expr_test:
      - eval_time: 2m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqNodeCorrupt"}', value: 1}

  - name: a clock is wrong
    interval: 15s
    input_series:
      - {series: 'tq_clock_is_wrong{job="tq", instance="a"}', values: "0 1x20"}
    promql_expr_test:
      - eval_time: 2m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqClockWrong"}', value: 1}

  - name: a certificate expires in a week, another one in a month
    interval: 15s
    input_series:
      - {series: 'tq_certificate_ends_timestamp_seconds{job="tq", instance="a", key="cert_file"}', values: "604800x20"}
      - {series: 'tq_certificate_ends_timestamp_seconds{job="tq", instance="a", key="ca_file"}', values: "2592000x20"}
    promql_expr_test:
      - eval_time: 1m
        expr: count by (alertname, key) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqCertificateEnds", key="cert_file"}', value: 1}

  - name: two keys are about to expire
    interval: 15s
    input_series:
      - {series: 'tq_keys_ending{job="tq", instance="a"}', values: "2x20"}
      - {series: 'tq_keys_ending{job="tq", instance="b"}', values: "0x20"}
    promql_expr_test:
      - eval_time: 1m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqKeysEnd"}', value: 1}

  - name: a queue has no workers
    interval: 15s
    input_series:
      - {series: 'tq_queue_oldest_ready_seconds{job="tq", instance="a", queue="mail"}', values: "0+15x70"}
      - {series: 'tq_queue_oldest_ready_seconds{job="tq", instance="b", queue="mail"}', values: "0+15x70"}
      - {series: 'tq_queue_paused{job="tq", instance="a", queue="mail"}', values: "0x70"}
    alert_rule_test:
      - {eval_time: 14m, alertname: TqTasksWait}
      - eval_time: 16m
        alertname: TqTasksWait
        exp_alerts:
          - exp_labels: {job: tq, queue: mail, severity: warning}
            exp_annotations:
              summary: Tasks in mail have been waiting for 16m 0s
              description: There are too few workers, or none for a task type. Run `tq explain ID` on a pending task to find the cause.

  - name: a limit blocks all tasks of one queue, and another queue is paused
    interval: 1m
    input_series:
      - {series: 'tq_queue_oldest_ready_seconds{job="tq", instance="a", queue="mail"}', values: "0+60x70"}
      - {series: 'tq_queue_oldest_blocked_seconds{job="tq", instance="a", queue="mail"}', values: "0+60x70"}
      - {series: 'tq_tasks_pending{job="tq", instance="a", queue="mail", band="normal"}', values: "19x70"}
      - {series: 'tq_tasks_blocked{job="tq", instance="a", queue="mail"}', values: "19x70"}
      - {series: 'tq_queue_oldest_blocked_seconds{job="tq", instance="a", queue="held"}', values: "0+60x70"}
      - {series: 'tq_queue_paused{job="tq", instance="a", queue="held"}', values: "1x70"}
      - {series: 'tq_queue_oldest_blocked_seconds{job="tq", instance="a", queue="at-quota"}', values: "0+60x70"}
      - {series: 'tq_queue_oldest_stalled_seconds{job="tq", instance="a", queue="at-quota"}', values: "0x70"}
    promql_expr_test:
      - {eval_time: 64m, expr: 'ALERTS{alertstate="firing"}', exp_samples: []}
      - eval_time: 67m
        expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqTasksBlocked", queue="mail"}', value: 1}

  - name: a hung run blocks a schedule, alongside harmless waits
    interval: 1m
    input_series:
      - {series: 'tq_schedule_blocked_seconds{job="tq", queue="a", schedule="hung", state="running"}', values: "86400+60x20"}
      - {series: 'tq_schedule_blocked_seconds{job="tq", queue="a", schedule="slow", state="running"}', values: "60+60x20"}
      - {series: 'tq_schedule_blocked_seconds{job="tq", queue="a", schedule="asleep", state="waiting"}', values: "86400+60x20"}
      - {series: 'tq_schedule_blocked_seconds{job="tq", queue="b", schedule="held", state="pending"}', values: "86400+60x20"}
      - {series: 'tq_queue_paused{job="tq", queue="b"}', values: "1x20"}
      - {series: 'tq_queue_oldest_ready_seconds{job="tq", queue="celery.notices"}', values: "3600+60x20"}
    promql_expr_test:
      - eval_time: 20m
        expr: count by (alertname, schedule) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqScheduleBlocked", schedule="hung"}', value: 1}

  - name: one limit stays paused, and another is paused briefly
    interval: 1m
    input_series:
      - {series: 'tq_limit_paused{job="tq", instance="a", name="llm"}', values: "0x30 1x40"}
      - {series: 'tq_limit_paused{job="tq", instance="a", name="mail"}', values: "0x30 1x5 0x34"}
    promql_expr_test:
      - {eval_time: 55m, expr: 'ALERTS{alertstate="firing"}', exp_samples: []}
      - eval_time: 65m
        expr: count by (alertname, name) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqLimitPaused", name="llm"}', value: 1}

  - name: a queue's first dead task and a later one
    interval: 15s
    input_series:
      - {series: 'tq_tasks_total{job="tq", instance="a", queue="new", event="dead"}', values: "_x79 1x200"}
      - {series: 'tq_tasks_total{job="tq", instance="a", queue="old", event="dead"}', values: "5x200 6x79"}
      - {series: 'tq_tasks_total{job="tq", instance="a", queue="old", event="completed"}', values: "0+9x279"}
    promql_expr_test:
      - {eval_time: 19m, expr: 'ALERTS{alertstate="firing"}', exp_samples: []}
      - eval_time: 21m
        expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqDeadTasks", queue="new"}', value: 1}
      - {eval_time: 45m, expr: 'ALERTS{alertstate="firing"}', exp_samples: []}
      - eval_time: 52m
        expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqDeadTasks", queue="old"}', value: 1}

  - name: durable tasks stay paused after a deploy
    interval: 15s
    input_series:
      - {series: 'tq_tasks_paused{job="tq", instance="a", queue="billing"}', values: "3x40"}
      - {series: 'tq_tasks_paused{job="tq", instance="a", queue="mail"}', values: "2x8 0x32"}
      - {series: 'tq_tasks_paused{job="tq", instance="a", queue="orders"}', values: "1x40"}
      - {series: 'tq_tasks_paused_by_error{job="tq", instance="a", queue="orders", type="sell", name="ship", error="NameError at shop.py:7"}', values: "1x40"}
    promql_expr_test:
      - eval_time: 6m
        expr: count by (alertname, queue, error) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqTasksPaused", queue="billing"}', value: 1}
          - {labels: '{alertname="TqTasksPausedByError", queue="orders", error="NameError at shop.py:7"}', value: 1}

  - name: workers that are down, disconnected or stuck raise no broker alerts
    interval: 15s
    input_series:
      - {series: 'up{job="tq-workers", instance="down"}', values: "0x60"}
      - {series: 'tq_worker_connected{job="tq-workers", instance="cut"}', values: "0x60"}
      - {series: 'tq_worker_connected{job="tq-workers", instance="failover"}', values: "1x50 0x2 1x8"}
      - {series: 'tq_worker_slots_stuck{job="tq-workers", instance="hung"}', values: "1x60"}
      - {series: 'tq_worker_slots_stuck{job="tq-workers", instance="slow"}', values: "1x8 0x52"}
      - {series: 'tq_worker_ready{job="tq-workers", instance="cut"}', values: "0x60"}
      - {series: 'tq_worker_ready{job="tq-workers", instance="no-heartbeats"}', values: "0x60"}
      - {series: 'tq_worker_connected{job="tq-workers", instance="no-heartbeats"}', values: "1x60"}
      - {series: 'tq_worker_loop_blocked_seconds{job="tq-workers", instance="restarted", loop="trio"}', values: "0x40 15+15x3 0x15"}
      - {series: 'tq_worker_loop_blocked_seconds{job="tq-workers", instance="hiccup", loop="trio"}', values: "0x40 8 0x18"}
    promql_expr_test:
      - {eval_time: 1m, expr: 'ALERTS{alertstate="firing"}', exp_samples: []}
      - eval_time: 13m
        expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqWorkerDown", instance="down"}', value: 1}
          - {labels: '{alertname="TqWorkerDisconnected", instance="cut"}', value: 1}
          - {labels: '{alertname="TqWorkerStuck", instance="hung"}', value: 1}
          - {labels: '{alertname="TqWorkerNotReady", instance="no-heartbeats"}', value: 1}
          - {labels: '{alertname="TqWorkerBlocked", instance="restarted"}', value: 1}

  - name: outboxes that are stalled, unreadable or merely busy
    interval: 15s
    input_series:
      - {series: 'tq_outbox_oldest_row_seconds{job="stalled", instance="a"}', values: "0+15x60"}
      - {series: 'tq_outbox_oldest_row_seconds{job="stalled", instance="b"}', values: "0+15x60"}
      - {series: 'tq_outbox_oldest_row_seconds{job="long-transaction", instance="c"}', values: "0x50 300 0x9"}
      - {series: 'tq_outbox_readable{job="no-database", instance="d"}', values: "0x60"}
      - {series: 'tq_outbox_readable{job="starting", instance="e"}', values: "1x50 0 1x9"}
      - {series: 'tq_outbox_rejected_rows{job="rejected", instance="f"}', values: "2x60"}
      - {series: 'tq_outbox_rejected_rows{job="stalled", instance="a"}', values: "0x60"}
    promql_expr_test:
      - eval_time: 13m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqOutboxStalled", job="stalled"}', value: 1}
          - {labels: '{alertname="TqOutboxUnreadable", job="no-database"}', value: 1}
          - {labels: '{alertname="TqOutboxRowsRejected", job="rejected"}', value: 1}

  - name: one task type fails often and another rarely
    interval: 15s
    input_series:
      - {series: 'tq_worker_attempts_total{job="tq-workers", queue="q", type="often", outcome="completed"}', values: "0+4x60"}
      - {series: 'tq_worker_attempts_total{job="tq-workers", queue="q", type="often", outcome="failed"}', values: "0+1x60"}
      - {series: 'tq_worker_attempts_total{job="tq-workers", queue="q", type="often", outcome="timed_out"}', values: "0+1x60"}
      - {series: 'tq_worker_attempts_total{job="tq-workers", queue="q", type="rarely", outcome="completed"}', values: "0+9x60"}
      - {series: 'tq_worker_attempts_total{job="tq-workers", queue="q", type="rarely", outcome="failed"}', values: "0+1x60"}
    promql_expr_test:
      - eval_time: 13m
        expr: count by (alertname, type) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="TqAttemptsFail", type="often"}', value: 1}
