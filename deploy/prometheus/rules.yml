# Each job is one cluster, or a group of workers if its name contains "worker".
# See docs/operations/backup.md and docs/operations/failures.md for how to respond to an alert.
groups:
  - name: tq
    rules:
      - alert: TqNoLeader
        # A deleted pod has no `up` series. The last clause therefore fires for a day after all nodes have disappeared.
        expr: >-
          sum by (job) (tq_raft_is_leader) == 0
          or sum by (job) (up{job=~"tq.*", job!~".*worker.*"}) == 0
          or (count by (job) (last_over_time(tq_raft_is_leader[1d])) unless count by (job) (tq_raft_is_leader))
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }} has no leader and cannot accept tasks"
          description: Restart nodes with their original disks until a majority is running. `tq cluster-status` lists the missing nodes.

      - alert: TqNodeDown
        expr: up{job=~"tq.*", job!~".*worker.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is not responding"
          description: Restart the node with its original data directory before another node fails.

      - alert: TqNoneMayFail
        expr: max by (job) (tq_nodes_may_fail) == 0 and on (job) count by (job) (tq_raft_is_leader) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} cannot tolerate another node failure"
          description: If another node fails, the cluster stops accepting tasks. `tq cluster-status` shows the problem and the fix.

      - alert: TqNodeBehind # the node has not applied entries that another node applied two minutes ago
        expr: tq_raft_applied_index < on (job) group_left () max by (job) (tq_raft_applied_index offset 2m)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is more than two minutes behind"
          description: The cluster tolerates one failure fewer until this node catches up. `tq cluster-status` shows the lag and its cause.

      - alert: TqPeerUnreachable
        expr: tq_raft_peer_reachable == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot reach {{ $labels.peer }}"
          description: If both nodes are running, check the network between them.

      - alert: TqReplicasDisagree
        expr: max by (job) (tq_replicas_disagreeing) > 0
        labels: {severity: page}
        annotations:
          summary: "The nodes of {{ $labels.job }} have different states, so one store is corrupt"
          description: "`tq cluster-status` shows which node to check or rebuild."

      - alert: TqNodeCorrupt
        expr: max by (job) (tq_replicas_corrupt) > 0
        labels: {severity: page}
        annotations:
          summary: "A node of {{ $labels.job }} has corrupt data"
          description: "`tq cluster-status` shows the node and the command that repairs it."

      - alert: TqDiskLow
        expr: tq_disk_is_low == 1
        labels: {severity: page}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full"
          description: New tasks are rejected while this node is the leader. Free disk space, or purge finished tasks with `tq purge`.

      - alert: TqDiskFills
        expr: predict_linear(tq_disk_free_bytes[6h], 86400) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within a day"
          description: Lower the `[retention]` settings, or enlarge the disk.

      - alert: TqClockWrong
        expr: tq_clock_is_wrong == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is wrong by more than a minute"
          description: Correct the clock. Until then, this node avoids being the leader.

      - alert: TqCertificateEnds
        expr: tq_certificate_ends_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: Replace the file that `[tls] {{ $labels.key }}` refers to. The node reloads it automatically.

      - alert: TqKeysEnd
        expr: max by (job) (tq_keys_ending) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} API keys in use at {{ $labels.job }} expire within 14 days"
          description: "`tq cluster-status` lists the keys. Replace them before their clients are rejected."

      - alert: TqTasksWait # ignores Celery's notices, paused queues, and queues whose pending tasks are all blocked
        expr: >
          max by (job, queue) (tq_queue_oldest_ready_seconds{queue!="celery.notices"}) > 600
          unless on (job, queue) max by (job, queue) (tq_queue_paused) == 1
          unless on (job, queue) (tq_tasks_blocked >= on (job, instance, queue) sum by (job, instance, queue) (tq_tasks_pending))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Tasks in {{ $labels.queue }} have been waiting for {{ $value | humanizeDuration }}"
          description: There are too few workers, or none for a task type. Run `tq explain ID` on a pending task to find the cause.

      - alert: TqTasksBlocked # ignores paused queues and keys that have used up a quota
        expr: >
          max by (job, queue) (tq_queue_oldest_stalled_seconds or tq_queue_oldest_blocked_seconds) > 3600
          unless on (job, queue) max by (job, queue) (tq_queue_paused) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A limit has blocked tasks in {{ $labels.queue }} for {{ $value | humanizeDuration }}"
          description: More workers will not help. Run `tq doctor`, which gives the command that explains the oldest blocked task.

      - alert: TqLimitPaused # TqTasksBlocked covers long waits for a limit
        expr: max by (job, name) (avg_over_time(tq_limit_paused[30m])) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The limit {{ $labels.name }} is paused most of the time"
          description: The provider keeps rejecting calls, or an operator paused the limit. Run `tq limits show {{ $labels.name }}`, and lower its value if necessary.

      - alert: TqScheduleBlocked # ignores suspended runs and paused queues
        expr: >
          max by (job, queue, schedule) (tq_schedule_blocked_seconds{state!="waiting"}) > 6 * 3600
          unless on (job, queue) max by (job, queue) (tq_queue_paused) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Schedule {{ $labels.schedule }} is blocked by a run that is {{ $value | humanizeDuration }} old"
          description: "`tq doctor` names the run. If it hangs, cancel it and give the task a timeout."

      - alert: TqTasksPaused # a rolling deploy can pause tasks briefly
        expr: max by (job, queue) (tq_tasks_paused) > 0 unless on (job, queue) tq_tasks_paused_by_error
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Durable tasks in {{ $labels.queue }} are paused"
          description: Run `tq resolve` to list them with their causes.

      - alert: TqTasksPausedByError
        expr: max by (job, queue, type, name, error) (tq_tasks_paused_by_error) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Durable tasks in {{ $labels.queue }} are paused because {{ $labels.name }} raised {{ $labels.error }}"
          description: They continue when you deploy a fix. Run `tq resolve` to list all paused tasks.

      - alert: TqDeadTasks # the second condition covers new counters, which have no increase yet
        expr: >
          sum by (job, queue) (increase(tq_tasks_total{event="dead"}[15m])) > 0
          or sum by (job, queue) (tq_tasks_total{event="dead"} unless tq_tasks_total{event="dead"} offset 15m) > 0
        labels: {severity: warning}
        annotations:
          summary: "Tasks in {{ $labels.queue }} have failed permanently"
          description: Run `tq list --state dead --queue {{ $labels.queue }}`, fix the cause, then run `tq retry`.

  - name: tq-workers # these need `tq worker --metrics`
    rules:
      - alert: TqWorkerDown
        expr: up{job=~"tq.*worker.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.instance }} is not responding"
          description: Read the worker's log. If the worker was removed on purpose, remove it from the scrape configuration.

      - alert: TqWorkerDisconnected
        expr: tq_worker_connected == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.instance }} is not connected to a broker"
          description: The worker's log has the reason. Check its broker addresses, its API key and the network.

      - alert: TqWorkerBlocked # looks back, because the worker restarts itself after --max-blocked
        expr: max_over_time(tq_worker_loop_blocked_seconds[10m]) > 30
        labels: {severity: warning}
        annotations:
          summary: "A task blocked the {{ $labels.loop }} event loop of worker {{ $labels.instance }}"
          description: The worker's log has the task and the line. Move the blocking call to a `def` task or a thread.

      - alert: TqWorkerNotReady
        expr: tq_worker_ready == 0 and tq_worker_connected == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.instance }} is connected but cannot take tasks"
          description: The response of /health/ready on the worker's metrics port has the reason.

      - alert: TqWorkerStuck
        expr: tq_worker_slots_stuck > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} slots of worker {{ $labels.instance }} are occupied by handlers that did not stop"
          description: Restart the worker. Give the task's blocking calls a timeout, or run it with `executor="process"`.

      - alert: TqOutboxStalled # every worker with --outbox reports the same table
        expr: max by (job) (tq_outbox_oldest_row_seconds) > 60
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "A committed task has waited in the outbox for {{ $value | humanizeDuration }}"
          description: Run `tq doctor --outbox DATABASE`. The log of a worker with --outbox has the reason.

      - alert: TqOutboxUnreadable
        expr: tq_outbox_readable == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.instance }} cannot read the outbox, so it relays no tasks"
          description: The worker's log has the reason. Check the database, its address and the outbox tables.

      - alert: TqOutboxRowsRejected
        expr: max by (job) (tq_outbox_rejected_rows) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} committed tasks were rejected and stay in the outbox"
          description: Run `tq outbox DATABASE --status` to see the errors, and retry or drop the rows.

      - alert: TqAttemptsFail
        expr: >
          sum by (job, queue, type) (rate(tq_worker_attempts_total{outcome=~"failed|crashed|timed_out"}[5m]))
          / sum by (job, queue, type) (rate(tq_worker_attempts_total[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the attempts of {{ $labels.type }} fail"
          description: Run `tq failures` to see the errors.
