# What each alert means, and what to do: docs/reference/metrics.md.
#
# Every range holds two samples and more at Prometheus' default scrape interval, a minute.
#
# Rules that count or compare nodes work per Raft group: give the targets of each extra group the
# label `group`. The home group needs none.
#
# severity page: calls fail or will, wake somebody. severity ticket: look at it today.
groups:
  - name: raftq-cluster
    rules:
      - alert: RaftqNoLeader
        expr: >-
          count by (job, group) (up{job="raftq"})
          unless on (job, group) (sum by (job, group) (raftq_raft_is_leader) > 0)
        for: 10s
        labels:
          severity: page
        annotations:
          summary: No node leads; no task is taken or given out.
      - alert: RaftqNodeDown
        expr: up{job="raftq"} == 0
        for: 30s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} does not answer."
      - alert: RaftqNodeNotReady
        expr: raftq_ready == 0
        for: 30s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} runs but serves no calls."
      - alert: RaftqNodeWithoutQuorum
        expr: raftq_raft_has_quorum == 0
        for: 15s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} reaches no majority of the nodes."
      - alert: RaftqReplicasDiverged
        expr: max by (job, group) (raftq_state_mismatched_members) > 0
        labels:
          severity: page
        annotations:
          summary: Nodes have different states at the same log index; run raftq doctor.
      - alert: RaftqLeaderChanges
        expr: max by (job, group) (changes(raftq_raft_term[10m])) > 3
        labels:
          severity: ticket
        annotations:
          summary: More than three elections in ten minutes.
      - alert: RaftqNodeLags
        expr: >-
          max by (job, group) (raftq_raft_commit_index) - on (job, group) group_right ()
          raftq_raft_applied_index > 10000
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind."
      - alert: RaftqTwoVersions
        expr: count by (job) (count by (job, version) (raftq_build_info)) > 1
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: Nodes run different versions; an upgrade was not finished.
      - alert: RaftqGroupLabelMissing
        expr: raftq_group_info{group!="0"} unless on (job, instance, group) up
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: The target {{ $labels.instance }} needs the label group="{{ $labels.group }}".

  - name: raftq-node
    rules:
      - alert: RaftqDiskHangs
        expr: raftq_disk_unanswered_seconds > 5
        labels:
          severity: page
        annotations:
          summary: "The disk of {{ $labels.instance }} has not answered for {{ $value }} s."
      - alert: RaftqMemoryShort
        expr: raftq_memory_short == 1
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has used 85 % of its memory; enqueues are refused."
      - alert: RaftqTimeAhead
        expr: raftq_time_ahead_seconds > 0
        labels:
          severity: page
        annotations:
          summary: "The cluster's time is {{ $value }} s ahead of its clocks."
      - alert: RaftqDiskFull
        # A counter that begins with 1 has not increased, so the first refusal needs a rule too.
        expr: >-
          increase(raftq_requests_total{code="disk_full"}[5m]) > 0
          or (raftq_requests_total{code="disk_full"}
          unless raftq_requests_total{code="disk_full"} offset 5m)
        labels:
          severity: page
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full; enqueues are refused.
      - alert: RaftqInternalErrors
        expr: >-
          increase(raftq_requests_total{code="internal"}[5m]) > 0
          or (raftq_requests_total{code="internal"}
          unless raftq_requests_total{code="internal"} offset 5m)
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} answered with internal: a bug, see its log."
      - alert: RaftqCertificateExpires
        expr: raftq_certificate_expiry_seconds < 14 * 86400
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires soon.
      - alert: RaftqLogNotCut
        expr: raftq_raft_log_entries > 500000
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has written no snapshot for {{ $value }} entries."
      - alert: RaftqLoopLags
        expr: min_over_time(raftq_event_loop_lag_seconds[3m]) > 0.2
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is overloaded or has too little CPU."
      - alert: RaftqSlowEnqueues
        expr: >-
          histogram_quantile(0.99,
          sum by (job, group, le) (rate(raftq_request_duration_seconds_bucket{op="enqueue"}[5m]))) > 0.5
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: One enqueue in a hundred takes {{ $value }} s or longer.

  - name: raftq-queues
    rules:
      - alert: RaftqNearlyFull
        expr: >-
          max by (job, group) (raftq_tasks_live) > 4000000
          or max by (job, group) (raftq_payload_bytes_live) > 13743895347
        for: 1m
        labels:
          severity: page
        annotations:
          summary: More than four fifths of what the cluster may hold; enqueues will be refused.
      - alert: RaftqQueueNotWorkedOn
        expr: >-
          max by (job, queue) (raftq_queue_tasks{state="ready"}) > 0
          unless on (job, queue) max by (job, queue) (raftq_queue_tasks{state="leased"}) > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: Tasks wait in {{ $labels.queue }} and no worker has one.
      - alert: RaftqWorkersStuck
        # The range bridges an election, and ignores a scrape that falls between two leases.
        expr: min by (job, group, queue) (min_over_time(raftq_queue_stalled_seconds[3m])) > 420
        labels:
          severity: ticket
        annotations:
          summary: The workers of {{ $labels.queue }} are busy and finish nothing; run raftq doctor.
      - alert: RaftqBacklogNotInMetrics
        expr: max by (job, group) (raftq_omitted_ready_tasks + raftq_omitted_dead_tasks) > 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value }} ready or dead tasks are in queues that /metrics omits."
      - alert: RaftqValuesNearlyFull
        expr: max by (job, group) (raftq_values_fullness) > 0.8
        labels:
          severity: ticket
        annotations:
          summary: Values, like the results of Celery, will soon be refused.
      - alert: RaftqDeadTasks
        expr: sum by (job, queue) (max by (job, group, queue) (raftq_queue_tasks{state="dead"})) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value }} tasks of {{ $labels.queue }} failed for good."
      - alert: RaftqScheduleOverdue
        expr: max by (job, group) (raftq_schedule_overdue_seconds) > 60
        for: 15s
        labels:
          severity: page
        annotations:
          summary: The tick of a schedule was not fired for {{ $value }} s.

  - name: raftq-tasks
    rules:
      - alert: RaftqTaskFailing
        expr: max by (job, queue, name) (raftq_failing_task) == 1
        for: 2m
        labels:
          severity: ticket
        annotations:
          summary: "Many attempts of {{ $labels.name }} in {{ $labels.queue }} fail."
      - alert: RaftqTaskSlow
        expr: max by (job, queue, name) (raftq_slow_task) == 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.name }} in {{ $labels.queue }} has become much slower."
      - alert: RaftqScheduleFailing
        # Only the leader reports the series. The range keeps the alert firing during an election.
        expr: max by (job, queue, schedule) (max_over_time(raftq_failing_schedule[3m])) == 1
        labels:
          severity: ticket
        annotations:
          summary: The last run of the schedule {{ $labels.schedule }} did not succeed.
      - alert: RaftqNoWorker
        expr: max by (job, group, queue) (raftq_no_worker) == 1
        for: 5m
        labels:
          severity: page
        annotations:
          summary: The queue {{ $labels.queue }} has ready tasks and no worker.

  - name: raftq-backups
    rules:
      - alert: RaftqBackupOverdue
        # A node that lags has not seen the latest backup, so all nodes must agree.
        expr: min by (job, group) (raftq_backup_overdue_seconds) > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: No scheduled backup has been saved in time.

  - name: raftq-tokens
    # All groups of an installation need the same tokens. The label `installation` separates the
    # clusters of one job, and the ranges bridge a failed scrape or a restart.
    rules:
      - alert: RaftqTokensDiffer
        expr: >-
          max by (job, installation) (last_over_time(raftq_tokens_fingerprint[5m]))
          != min by (job, installation) (last_over_time(raftq_tokens_fingerprint[5m]))
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: Nodes have had different API tokens for an hour; run raftq token list.
      - alert: RaftqTokensFileRejected
        expr: raftq_tokens_file_rejected == 1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} rejected its tokens file and accepts its previous tokens."
      - alert: RaftqTokenExpires
        expr: min by (job, installation, token) (last_over_time(raftq_token_expiry_seconds[5m])) < 14 * 86400
        labels:
          severity: ticket
        annotations:
          summary: The token {{ $labels.token }} expires soon or has expired; replace it on every node.

  - name: raftq-history
    rules:
      - alert: RaftqResultsCut
        expr: raftq_history_results_cut == 1
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} removes results before their TTL ends."
      - alert: RaftqHistoryUnavailable
        expr: raftq_history_unavailable == 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} cannot write its history."
      - alert: RaftqHistoryGaps
        expr: raftq_history_gaps > 0
        for: 30m
        labels:
          severity: ticket
        annotations:
          summary: "The history of {{ $labels.instance }} has a gap that no peer has filled."
