# Each job is one cluster. See docs/backup.md and docs/operations.md for how to respond to an alert.
groups:
  - name: tq
    rules:
      - alert: TqNoLeader
        expr: sum by (job) (tq_raft_is_leader) == 0 or sum by (job) (up{job=~"tq.*"}) == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }} accepts no work: no node leads"
          description: Bring back nodes with their disks until a majority runs. `tq cluster-status` says who is missing.

      - alert: TqNodeDown
        expr: up{job=~"tq.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} does not answer"
          description: The others go on. Start it again on its own data directory before another one is lost.

      - alert: TqNoneMayFail
        expr: max by (job) (tq_nodes_may_fail) == 0 and on (job) count by (job) (tq_raft_is_leader) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "No other node of {{ $labels.job }} may fail"
          description: One more, and it accepts no work. `tq cluster-status` names what is missing, and the command to type.

      - alert: TqNodeBehind # it lacks what the others had two minutes ago
        expr: tq_raft_applied_index < on (job) group_left () max by (job) (tq_raft_applied_index offset 2m)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} is more than two minutes behind"
          description: Until it has caught up, the cluster can lose one node less. `tq cluster-status` shows its lag and why.

      - alert: TqPeerUnreachable
        expr: tq_raft_peer_reachable == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot reach {{ $labels.peer }}"
          description: If that node runs, look at the network between the two.

      - alert: TqDiskLow
        expr: tq_disk_is_low == 1
        labels: {severity: page}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full"
          description: New tasks are refused if it leads. Make room, or purge ended tasks with `tq purge`.

      - alert: TqDiskFills
        expr: predict_linear(tq_disk_free_bytes[6h], 86400) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within a day"
          description: Shorten `[retention]`, or give it more room.

      - alert: TqClockWrong
        expr: tq_clock_is_wrong == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is wrong by more than a minute"
          description: It does not lead until its clock is set.

      - alert: TqCertificateEnds
        expr: tq_certificate_ends_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: Renew the file that `[tls] {{ $labels.key }}` names. The node takes the new one by itself.

      - alert: TqKeysEnd
        expr: max by (job) (tq_keys_ending) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} keys in use at {{ $labels.job }} end within 14 days"
          description: "`tq cluster-status` names them. Create others, before those who have them are refused."

      - alert: TqTasksWait # not those of a paused queue
        expr: >
          max by (job, queue) (tq_queue_oldest_ready_seconds) > 600
          unless on (job, queue) max by (job, queue) (tq_queue_paused) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Tasks in {{ $labels.queue }} wait for {{ $value | humanizeDuration }}"
          description: Too few workers, or none for a type. `tq explain ID` of a task that waits says which.

      - alert: TqDeadTasks # the second half: a counter that is new has no increase yet
        expr: >
          sum by (job, queue) (increase(tq_tasks_total{event="dead"}[15m])) > 0
          or sum by (job, queue) (tq_tasks_total{event="dead"} unless tq_tasks_total{event="dead"} offset 15m) > 0
        labels: {severity: warning}
        annotations:
          summary: "Tasks in {{ $labels.queue }} have failed for good"
          description: See `tq list --state dead --queue {{ $labels.queue }}`, mend the cause, then `tq retry`.
