# promtool test rules alerts.test.yml: each page, and each rule with a join, fires when it should.
rule_files:
  - alerts.yml

evaluation_interval: 5s

tests:
  - name: three healthy nodes raise nothing
    interval: 5s
    input_series:
      - {series: 'up{job="raftq", instance="n1"}', values: 1x400}
      - {series: 'up{job="raftq", instance="n2"}', values: 1x400}
      - {series: 'up{job="raftq", instance="n3"}', values: 1x400}
      - {series: 'raftq_raft_is_leader{job="raftq", instance="n1"}', values: 1x400}
      - {series: 'raftq_raft_is_leader{job="raftq", instance="n2"}', values: 0x400}
      - {series: 'raftq_raft_is_leader{job="raftq", instance="n3"}', values: 0x400}
      - {series: 'raftq_raft_has_quorum{job="raftq", instance="n1"}', values: 1x400}
      - {series: 'raftq_ready{job="raftq", instance="n1"}', values: 1x400}
      - {series: 'raftq_raft_term{job="raftq", instance="n1"}', values: 1x400}
      - {series: 'raftq_raft_commit_index{job="raftq", instance="n1"}', values: 0+1000x400}
      - {series: 'raftq_raft_applied_index{job="raftq", instance="n1"}', values: 0+1000x400}
      - {series: 'raftq_raft_applied_index{job="raftq", instance="n2"}', values: 0+999x400}
      - {series: 'raftq_build_info{job="raftq", instance="n1", version="1"}', values: 1x400}
      - {series: 'raftq_build_info{job="raftq", instance="n2", version="1"}', values: 1x400}
      - {series: 'raftq_requests_total{job="raftq", code="ok", op="enqueue"}', values: 0+9x400}
      - {series: 'raftq_queue_tasks{job="raftq", queue="mail", state="ready"}', values: 5x400}
      - {series: 'raftq_queue_tasks{job="raftq", queue="mail", state="leased"}', values: 1x400}
      - {series: 'raftq_queue_tasks{job="raftq", queue="mail", state="dead"}', values: 0x400}
      - {series: 'raftq_tasks_live{job="raftq", instance="n1"}', values: 6x400}
      - {series: 'raftq_raft_log_entries{job="raftq", instance="n1"}', values: 50000x400}
      - {series: 'raftq_event_loop_lag_seconds{job="raftq", instance="n1"}', values: 0.001x400}
      - {series: 'raftq_schedule_overdue_seconds{job="raftq", instance="n1"}', values: 0.02x400}
      - {series: 'raftq_state_mismatched_members{job="raftq", instance="n1"}', values: 0x400}
      - {series: 'raftq_history_results_cut{job="raftq", instance="n1"}', values: 0x400}
      - {series: 'raftq_history_unavailable{job="raftq", instance="n1"}', values: 0x400}
      - {series: 'raftq_history_gaps{job="raftq", instance="n1"}', values: 0x400}
    promql_expr_test:
      - expr: count(ALERTS)
        eval_time: 30m
        exp_samples: []

  - name: a diverged node pages once, although it has exited
    interval: 5s
    input_series:
      - {series: 'raftq_state_mismatched_members{job="raftq", instance="n1"}', values: 0 0 1 1 0}
      - {series: 'raftq_state_mismatched_members{job="raftq", instance="n2"}', values: 0 0 1 1 0}
      - {series: 'raftq_state_mismatched_members{job="raftq", instance="n3"}', values: 0 0 stale}
    alert_rule_test:
      - alertname: RaftqReplicasDiverged
        eval_time: 10s
        exp_alerts:
          - exp_labels: {job: raftq, severity: page}
            exp_annotations:
              summary: Nodes have different states at the same log index; run raftq doctor.
      - alertname: RaftqReplicasDiverged
        eval_time: 20s
        exp_alerts: []

  - name: a disk that hangs
    interval: 5s
    input_series:
      - {series: 'raftq_disk_unanswered_seconds{job="raftq", instance="n1"}', values: 0 0 5 10 15}
    alert_rule_test:
      - alertname: RaftqDiskHangs
        eval_time: 15s
        exp_alerts:
          - exp_labels: {job: raftq, instance: n1, severity: page}
            exp_annotations: {summary: The disk of n1 has not answered for 10 s.}

  - name: the time is ahead
    interval: 30s
    input_series:
      - {series: 'raftq_time_ahead_seconds{job="raftq", instance="n1"}', values: 0 900 900}
    alert_rule_test:
      - alertname: RaftqTimeAhead
        eval_time: 60s
        exp_alerts:
          - exp_labels: {job: raftq, instance: n1, severity: page}
            exp_annotations: {summary: The cluster's time is 900 s ahead of its clocks.}

  - name: memory runs short
    interval: 30s
    input_series:
      - {series: 'raftq_memory_short{job="raftq", instance="n1"}', values: 0 1 1 1 1}
    alert_rule_test:
      - alertname: RaftqMemoryShort
        eval_time: 90s
        exp_alerts:
          - exp_labels: {job: raftq, instance: n1, severity: page}
            exp_annotations: {summary: n1 has used 85 % of its memory; enqueues are refused.}

  - name: no leader among the nodes that answer
    interval: 5s
    input_series:
      - {series: 'up{job="raftq", instance="n1"}', values: 1x20}
      - {series: 'up{job="raftq", instance="n2"}', values: 1x20}
      - {series: 'raftq_raft_is_leader{job="raftq", instance="n1"}', values: 0x20}
      - {series: 'raftq_raft_is_leader{job="raftq", instance="n2"}', values: 0x20}
    alert_rule_test:
      - alertname: RaftqNoLeader
        eval_time: 20s
        exp_alerts:
          - exp_labels: {job: raftq, severity: page}
            exp_annotations: {summary: No node leads; no task is taken or given out.}

  - name: no node answers at all
    interval: 5s
    input_series:
      - {series: 'up{job="raftq", instance="n1"}', values: 0x20}
    alert_rule_test:
      - alertname: RaftqNoLeader
        eval_time: 20s
        exp_alerts:
          - exp_labels: {job: raftq, severity: page}
            exp_annotations: {summary: No node leads; no task is taken or given out.}
      - alertname: RaftqNodeDown
        eval_time: 40s
        exp_alerts:
          - exp_labels: {job: raftq, instance: n1, severity: page}
            exp_annotations: {summary: n1 does not answer.}

  - name: a node that serves nothing
    interval: 5s
    input_series:
      - {series: 'raftq_ready{job="raftq", instance="n1"}', values: 0x20}
      - {series: 'raftq_raft_has_quorum{job="raftq", instance="n1"}', values: 0x20}
    alert_rule_test:
      - alertname: RaftqNodeNotReady
        eval_time: 40s
        exp_alerts:
          - exp_labels: {job: raftq, instance: n1, severity: page}
            exp_annotations: {summary: n1 runs but serves no calls.}
      - alertname: RaftqNodeWithoutQuorum
        eval_time: 40s
        exp_alerts:
          - exp_labels: {job: raftq, instance: n1, severity: page}
            exp_annotations: {summary: n1 reaches no majority of the nodes.}

  - name: a node that lags, and elections
    interval: 5s
    input_series:
      - {series: 'raftq_raft_commit_index{job="raftq", instance="n1"}', values: 20000x30}
      - {series: 'raftq_raft_applied_index{job="raftq", instance="n1"}', values: 20000x30}
      - {series: 'raftq_raft_applied_index{job="raftq", instance="n2"}', values: 5000x30}
      - {series: 'raftq_raft_term{job="raftq", instance="n1"}', values: 1 2 3 4 5 6x25}
    alert_rule_test:
      - alertname: RaftqNodeLags
        eval_time: 90s
        exp_alerts:
          - exp_labels: {job: raftq, instance: n2, severity: ticket}
            exp_annotations: {summary: n2 is 15000 entries behind.}
      - alertname: RaftqLeaderChanges
        eval_time: 90s
        exp_alerts:
          - exp_labels: {job: raftq, severity: ticket}
            exp_annotations: {summary: More than three elections in ten minutes.}

  - name: refusals
    interval: 5s
    input_series:
      - {series: 'raftq_requests_total{job="raftq", instance="n1", code="disk_full", op="enqueue"}', values: 0 0 5x30}
      - {series: 'raftq_requests_total{job="raftq", instance="n1", code="internal", op="enqueue"}', values: _ _ 1x30}
      - {series: 'raftq_tasks_live{job="raftq", instance="n1"}', values: 4500000x30}
    alert_rule_test:
      - alertname: RaftqDiskFull
        eval_time: 30s
        exp_alerts:
          - exp_labels: {job: raftq, instance: n1, code: disk_full, op: enqueue, severity: page}
            exp_annotations: {summary: The disk of n1 is nearly full; enqueues are refused.}
      - alertname: RaftqInternalErrors
        eval_time: 30s
        exp_alerts:
          - exp_labels: {job: raftq, instance: n1, code: internal, op: enqueue, severity: page}
            exp_annotations: {summary: "n1 answered with internal: a bug, see its log."}
      - alertname: RaftqNearlyFull
        eval_time: 90s
        exp_alerts:
          - exp_labels: {job: raftq, severity: page}
            exp_annotations:
              summary: More than four fifths of what the cluster may hold; enqueues will be refused.

  - name: a certificate that expires in ten days
    interval: 5s
    input_series:
      - series: raftq_certificate_expiry_seconds{job="raftq", instance="n1", certificate="peer"}
        values: 864000-5x30
    alert_rule_test:
      - alertname: RaftqCertificateExpires
        eval_time: 90s
        exp_alerts:
          - exp_labels: {job: raftq, instance: n1, certificate: peer, severity: ticket}
            exp_annotations: {summary: The peer certificate of n1 expires soon.}

  - name: queues that nobody serves, and dead tasks
    interval: 5s
    input_series:
      - {series: 'raftq_queue_tasks{job="raftq", queue="mail", state="ready"}', values: 5x100}
      - {series: 'raftq_queue_tasks{job="raftq", queue="mail", state="leased"}', values: 0x100}
      - {series: 'raftq_queue_tasks{job="raftq", queue="mail", state="dead"}', values: 2x100}
    alert_rule_test:
      - alertname: RaftqQueueNotWorkedOn
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: raftq, queue: mail, severity: ticket}
            exp_annotations: {summary: Tasks wait in mail and no worker has one.}
      - alertname: RaftqDeadTasks
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: raftq, queue: mail, severity: ticket}
            exp_annotations: {summary: 2 tasks of mail failed for good.}

  - name: a tick that nobody fires
    interval: 5s
    input_series:
      - {series: 'raftq_schedule_overdue_seconds{job="raftq", instance="n1"}', values: 0+5x40}
      - {series: 'raftq_schedule_overdue_seconds{job="raftq", instance="n2"}', values: 0x40}
    alert_rule_test:
      - alertname: RaftqScheduleOverdue
        eval_time: 60s
        exp_alerts: []
      - alertname: RaftqScheduleOverdue
        eval_time: 90s
        exp_alerts:
          - exp_labels: {job: raftq, severity: page}
            exp_annotations: {summary: The tick of a schedule was not fired for 90 s.}

  - name: scraped each minute, as Prometheus does by default
    interval: 1m
    input_series:
      - {series: 'raftq_event_loop_lag_seconds{job="raftq", instance="n1"}', values: 3x20}
      - {series: 'raftq_requests_total{job="raftq", instance="n1", code="disk_full", op="enqueue"}', values: 1x10 2x10}
      - {series: 'raftq_request_duration_seconds_bucket{job="raftq", op="enqueue", le="2"}', values: 0+9x20}
      - {series: 'raftq_request_duration_seconds_bucket{job="raftq", op="enqueue", le="1"}', values: 0x20}
      - {series: 'raftq_request_duration_seconds_bucket{job="raftq", op="enqueue", le="+Inf"}', values: 0+9x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - {labels: '{alertname="RaftqDiskFull"}', value: 1}
          - {labels: '{alertname="RaftqLoopLags"}', value: 1}
          - {labels: '{alertname="RaftqSlowEnqueues"}', value: 1}

  - name: values fill up
    interval: 1m
    input_series:
      - {series: 'raftq_values_fullness{job="raftq", instance="n1"}', values: 0.9x3}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="RaftqValuesNearlyFull"}', value: 1}

  - name: problems with tasks fire once each, and a schedule's alert outlasts an election
    interval: 1m
    input_series:
      - {series: 'raftq_failing_task{job="raftq", instance="n1", queue="mail", name="send"}', values: 1x9}
      - {series: 'raftq_failing_task{job="raftq", instance="n2", queue="mail", name="send"}', values: 1x9}
      - {series: 'raftq_slow_task{job="raftq", instance="n1", queue="mail", name="render"}', values: 1x9}
      - series: 'raftq_failing_schedule{job="raftq", instance="n1", queue="mail", schedule="digest"}'
        values: 1x5 stale
      - {series: 'raftq_no_worker{job="raftq", instance="n1", queue="pay"}', values: 1x9}
      - {series: 'raftq_no_worker{job="raftq", instance="n1", queue="deploying"}', values: _x4 1x3 stale}
    alert_rule_test:
      - alertname: RaftqTaskSlow
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: raftq, queue: mail, name: render, severity: ticket}
            exp_annotations: {summary: render in mail has become much slower.}
      - alertname: RaftqTaskFailing
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: raftq, queue: mail, name: send, severity: ticket}
            exp_annotations: {summary: Many attempts of send in mail fail.}
      - alertname: RaftqScheduleFailing
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: raftq, queue: mail, schedule: digest, severity: ticket}
            exp_annotations: {summary: The last run of the schedule digest did not succeed.}
      - alertname: RaftqScheduleFailing
        eval_time: 9m
        exp_alerts: []
      - alertname: RaftqNoWorker
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: raftq, queue: pay, severity: page}
            exp_annotations: {summary: The queue pay has ready tasks and no worker.}

  - name: stuck workers fire throughout a leader change, and workers that make progress do not
    interval: 1m
    input_series:
      - series: 'raftq_queue_stalled_seconds{job="raftq", instance="n1", queue="orders"}'
        values: 0+60x12 stale
      - series: 'raftq_queue_stalled_seconds{job="raftq", instance="n2", queue="orders"}'
        values: _x14 840+60x3 0x5
      # A rate limit has just released a task, while one long task is running.
      - series: 'raftq_queue_stalled_seconds{job="raftq", instance="n1", queue="limited"}'
        values: 0x10 900 0 stale
      - series: 'raftq_queue_stalled_seconds{job="raftq", instance="n2", queue="limited"}'
        values: _x14 1080 0x8
      - series: 'raftq_queue_stalled_seconds{job="raftq", instance="n1", queue="slow"}'
        values: 0+60x8 0+60x3 stale
    alert_rule_test:
      - {alertname: RaftqWorkersStuck, eval_time: 8m, exp_alerts: []}
      - alertname: RaftqWorkersStuck
        eval_time: 11m
        exp_alerts: &stuck
          - exp_labels: {job: raftq, queue: orders, severity: ticket}
            exp_annotations:
              summary: The workers of orders are busy and finish nothing; run raftq doctor.
      - {alertname: RaftqWorkersStuck, eval_time: 13m, exp_alerts: *stuck}
      - {alertname: RaftqWorkersStuck, eval_time: 14m, exp_alerts: *stuck}
      - {alertname: RaftqWorkersStuck, eval_time: 18m, exp_alerts: []}

  - name: problems of the history fire, except for a gap that a peer fills
    interval: 1m
    input_series:
      - {series: 'raftq_history_results_cut{job="raftq", instance="n1"}', values: 1x40}
      - {series: 'raftq_history_unavailable{job="raftq", instance="n2"}', values: 1x40}
      - {series: 'raftq_history_gaps{job="raftq", instance="n2"}', values: 2x40}
      - {series: 'raftq_history_gaps{job="raftq", instance="n3"}', values: 0x15 1x20 0x5}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="RaftqResultsCut", instance="n1"}', value: 1}
          - {labels: '{alertname="RaftqHistoryUnavailable", instance="n2"}', value: 1}
          - {labels: '{alertname="RaftqHistoryGaps", instance="n2"}', value: 1}

  - name: groups are not compared with each other, and each needs a leader
    interval: 5s
    input_series:
      - {series: 'up{job="raftq", instance="n1"}', values: 1x40}
      - {series: 'up{job="raftq", instance="g1-n1", group="1"}', values: 1x40}
      - {series: 'raftq_raft_is_leader{job="raftq", instance="n1"}', values: 1x40}
      - {series: 'raftq_raft_is_leader{job="raftq", instance="g1-n1", group="1"}', values: 0x40}
      - {series: 'raftq_raft_commit_index{job="raftq", instance="n1"}', values: 900000x40}
      - {series: 'raftq_raft_applied_index{job="raftq", instance="n1"}', values: 900000x40}
      - {series: 'raftq_raft_commit_index{job="raftq", instance="g1-n1", group="1"}', values: 7x40}
      - {series: 'raftq_raft_applied_index{job="raftq", instance="g1-n1", group="1"}', values: 7x40}
      - {series: 'raftq_queue_tasks{job="raftq", queue="mail", state="dead"}', values: 2x40}
      - {series: 'raftq_queue_tasks{job="raftq", queue="mail", state="dead", group="1"}', values: 3x40}
    alert_rule_test:
      - alertname: RaftqNodeLags
        eval_time: 3m
        exp_alerts: []
      - alertname: RaftqNoLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: raftq, group: "1", severity: page}
            exp_annotations: {summary: No node leads; no task is taken or given out.}
      - alertname: RaftqDeadTasks
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: raftq, queue: mail, severity: ticket}
            exp_annotations: {summary: 5 tasks of mail failed for good.}

  - name: only a node of an extra group needs a label on its target
    interval: 1m
    input_series:
      - {series: 'up{job="raftq", instance="n1"}', values: 1x9}
      - {series: 'up{job="raftq", instance="g1-n1", group="1"}', values: 1x9}
      - {series: 'up{job="raftq", instance="g2-n1"}', values: 1x9}
      - {series: 'raftq_group_info{job="raftq", instance="n1", group="0"}', values: 1x9}
      - {series: 'raftq_group_info{job="raftq", instance="g1-n1", group="1", exported_group="1"}', values: 1x9}
      - {series: 'raftq_group_info{job="raftq", instance="g2-n1", group="2"}', values: 1x9}
    alert_rule_test:
      - alertname: RaftqGroupLabelMissing
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: raftq, instance: g2-n1, group: "2", severity: ticket}
            exp_annotations: {summary: The target g2-n1 needs the label group="2".}

  - name: a backup is overdue once all nodes of the home group agree
    interval: 1m
    input_series:
      - {series: 'raftq_backup_overdue_seconds{job="raftq", instance="n1"}', values: 0x9 60+60x9 0x5}
      - {series: 'raftq_backup_overdue_seconds{job="raftq", instance="n2"}', values: 60+60x25}
      - {series: 'raftq_backup_overdue_seconds{job="raftq", instance="g1-n1", group="1"}', values: 0x25}
    alert_rule_test:
      - alertname: RaftqBackupOverdue
        eval_time: 9m
        exp_alerts: []
      - alertname: RaftqBackupOverdue
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: raftq, severity: ticket}
            exp_annotations: {summary: No scheduled backup has been saved in time.}
      - alertname: RaftqBackupOverdue
        eval_time: 21m
        exp_alerts: []

  - name: tokens that differ for an hour fire once, across groups and despite a failed scrape
    interval: 1m
    input_series:
      - {series: 'raftq_tokens_fingerprint{job="raftq", installation="a", instance="n1"}', values: 281474976710655x80}
      - {series: 'raftq_tokens_fingerprint{job="raftq", installation="a", instance="n2"}', values: 281474976710655x80}
      - series: 'raftq_tokens_fingerprint{job="raftq", installation="a", instance="g1-n1", group="1"}'
        values: 281474976710654x30 stale 281474976710654x38 281474976710655x9
    alert_rule_test:
      - alertname: RaftqTokensDiffer
        eval_time: 59m
        exp_alerts: []
      - alertname: RaftqTokensDiffer
        eval_time: 61m
        exp_alerts:
          - exp_labels: {job: raftq, installation: a, severity: ticket}
            exp_annotations:
              summary: Nodes have had different API tokens for an hour; run raftq token list.
      - alertname: RaftqTokensDiffer
        eval_time: 72m
        exp_alerts: []

  - name: a rotation of 50 minutes, and a second cluster with other tokens, raise nothing
    interval: 1m
    input_series:
      - {series: 'raftq_tokens_fingerprint{job="raftq", installation="a", instance="n1"}', values: 7x80}
      - {series: 'raftq_tokens_fingerprint{job="raftq", installation="a", instance="n2"}', values: 5x50 7x29}
      - {series: 'raftq_tokens_fingerprint{job="raftq", installation="b", instance="b1"}', values: 9x80}
      - {series: 'raftq_tokens_fingerprint{job="raftq", installation="b", instance="b2"}', values: 9x80}
    promql_expr_test:
      - expr: count(max_over_time(ALERTS{alertstate="firing"}[80m]))
        eval_time: 80m
        exp_samples: []

  - name: a tokens file stays malformed
    interval: 1m
    input_series:
      - {series: 'raftq_tokens_file_rejected{job="raftq", instance="n1"}', values: 1x15}
      - {series: 'raftq_tokens_file_rejected{job="raftq", instance="n2"}', values: 1x5 0x9}
    alert_rule_test:
      - alertname: RaftqTokensFileRejected
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: raftq, instance: n1, severity: ticket}
            exp_annotations: {summary: n1 rejected its tokens file and accepts its previous tokens.}

  - name: a token fires once, from two weeks before its expiry until every node has replaced it
    interval: 1m
    input_series:
      - series: 'raftq_token_expiry_seconds{job="raftq", installation="a", instance="n1", token="mailer"}'
        values: 1209900-60x9 7776000x20
      - series: 'raftq_token_expiry_seconds{job="raftq", installation="a", instance="n2", token="mailer"}'
        values: 1209900-60x19 7776000x10
      - series: 'raftq_token_expiry_seconds{job="raftq", installation="a", instance="n1", token="backup"}'
        values: 7776000x30
    alert_rule_test:
      - alertname: RaftqTokenExpires
        eval_time: 4m
        exp_alerts: []
      - alertname: RaftqTokenExpires
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: raftq, installation: a, token: mailer, severity: ticket}
            exp_annotations:
              summary: The token mailer expires soon or has expired; replace it on every node.
      - alertname: RaftqTokenExpires
        eval_time: 21m
        exp_alerts: []
