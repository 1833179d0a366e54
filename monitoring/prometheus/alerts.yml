# Alerts for on-call: severity `page` is urgent, `ticket` can wait until morning. The runbooks are in docs/alerts.md.
# Links lead to `evidence serve`: set its address as the external label `evidence_url` of Prometheus.
#
# An alert about a flag states its condition twice, since PromQL has no outer join: with the flag's owner, and alone if no owner is known.
# Each selector names its metric, as Google's managed Prometheus requires.

groups:
  - name: evidence is stuck
    rules:
      - alert: EvidenceWorkerDown
        expr: up{job="evidence"} == 0 or absent(up{job="evidence"})
        for: 2m
        labels: {severity: page}
        annotations:
          summary: Prometheus cannot scrape the worker {{ $labels.instance }}.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidenceworkerdown'

      - alert: EvidencePartitionsUnowned
        expr: sum(evidence_assigned_partitions) < max(evidence_topic_partitions)
        for: 3m
        labels: {severity: page}
        annotations:
          summary: The workers own only {{ $value }} partitions; the others are not being read.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencepartitionsunowned'

      - alert: EvidenceCheckpointOverdue
        expr: max by (partition) (evidence_checkpoint_age_seconds) > 300
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Partition {{ $labels.partition }} has had no checkpoint for {{ $value | humanizeDuration }}.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencecheckpointoverdue'

      - alert: EvidenceStorageFailing
        expr: sum by (instance) (increase(evidence_storage_failures_total[5m])) > 0
        labels: {severity: page}
        annotations:
          summary: The worker {{ $labels.instance }} cannot write checkpoints to the lake.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencestoragefailing'

      - alert: EvidenceDeadLettersBlocked
        expr: max by (instance) (evidence_unacknowledged_seconds) > 120
        for: 1m
        labels: {severity: page}
        annotations:
          summary: No broker has accepted the dead letters of {{ $labels.instance }} for {{ $value | humanizeDuration }}.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencedeadlettersblocked'

      - alert: EvidenceNotReady
        expr: evidence_ready == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is not ready; its /readyz says why."
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencenotready'

  - name: evidence falls behind
    rules:
      - alert: EvidenceLagHigh
        expr: max by (topic) (evidence_lag_seconds) > 600
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The workers are {{ $value | humanizeDuration }} behind in {{ $labels.topic }}.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencelaghigh'

      - alert: EvidenceWatermarkHeld
        expr: max by (partition) (evidence_watermark_lag_seconds) > 1800
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The watermark of partition {{ $labels.partition }} is {{ $value | humanizeDuration }} behind.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencewatermarkheld'

      - alert: EvidenceRelayBehind
        expr: max by (topic) (evidence_relay_lag_seconds) > 600 or up{job="evidence-relay"} == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The relay is down or over 10 minutes behind ({{ or $labels.topic $labels.instance }}).
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencerelaybehind'

      - alert: EvidenceRelayDeadLetters
        expr: >-
          sum by (topic) (rate(evidence_relay_dead_letters_total[10m]))
          / sum by (topic) (rate(evidence_relay_records_total[10m]) - rate(evidence_relay_skipped_total[10m]))
          > 0.01
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The relay cannot use {{ $value | humanizePercentage }} of the records that it should relay from {{ $labels.topic }}.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencerelaydeadletters'

      - alert: EvidenceSourceFileInvalid
        expr: max by (file) (evidence_relay_invalid_source_files) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: The source file {{ $labels.file }} has an error; a relay that starts with it does not read its topics.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencesourcefileinvalid'

      - alert: EvidenceResponderDown
        expr: >-
          up{job="evidence-respond"} == 0 or evidence_responder_lag_seconds > 120
          or (absent(up{job="evidence-respond"}) and on () count(last_over_time(up{job="evidence-respond"}[7d])))
        for: 2m
        labels: {severity: page}
        annotations:
          summary: The responder is down or stuck, so signals roll nothing back.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidenceresponderdown'

      - alert: EvidenceRollbackFailed
        expr: >-
          (time() - evidence_responder_rollback_failure_timestamp_seconds < 900)
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (time() - evidence_responder_rollback_failure_timestamp_seconds < 900)
        for: 1m
        keep_firing_for: 2m # a restart of the responder must not resolve the page
        labels: {severity: page}
        annotations:
          summary: The rollback of {{ $labels.flag_key }} has failed.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencerollbackfailed'

      - alert: EvidenceUnapprovedTraffic
        expr: >-
          (max by (flag_key) (evidence_responder_release_problem{problem="unapproved"}) == 1)
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (max by (flag_key) (evidence_responder_release_problem{problem="unapproved"}) == 1)
        for: 1m
        keep_firing_for: 2m
        labels: {severity: page}
        annotations:
          summary: More users get the candidate of {{ $labels.flag_key }} than were approved.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidenceunapprovedtraffic'

      - alert: EvidenceReleaseStuck
        expr: >-
          (max by (flag_key, problem) (evidence_responder_release_problem{problem!="unapproved"}) == 1)
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (max by (flag_key, problem) (evidence_responder_release_problem{problem!="unapproved"}) == 1)
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: The release of {{ $labels.flag_key }} needs a person ({{ $labels.problem }}).
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencereleasestuck'

      - alert: EvidenceNotificationsFailing
        expr: >-
          evidence_responder_notification_failure_timestamp_seconds > 0
          and time() - evidence_responder_notification_failure_timestamp_seconds < 3600
        for: 2m
        labels: {severity: page}
        annotations:
          summary: The responder cannot notify channel {{ $labels.channel }}.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencenotificationsfailing'

      - alert: EvidenceFlagAccessFailing
        expr: >-
          (evidence_responder_flag_access == 0)
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (evidence_responder_flag_access == 0)
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: A dry run shows that a rollback of {{ $labels.flag_key }} would fail.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidenceflagaccessfailing'

      - alert: EvidenceReadoutsFailing
        expr: evidence_responder_failing_readouts > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Readouts fail, so nobody is notified of next steps.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencereadoutsfailing'

      - alert: EvidenceTablesBehind
        expr: >-
          max without (part) (evidence_export_delay_seconds) > 900 or up{job="evidence-export"} == 0
          or (absent(up{job="evidence-export"}) and on () count(last_over_time(up{job="evidence-export"}[7d])))
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The analysts' tables are not updated.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencetablesbehind'

      # Both alerts follow the same judgement as `evidence status`. The responder sees all links, a worker only two.
      - alert: EvidenceUnguarded
        expr: max by (link) (evidence_responder_late_links{link!~"rules|service"} or evidence_late_links{link!="rules"})
        for: 30s
        keep_firing_for: 2m
        labels: {severity: page}
        annotations:
          summary: No flag is guarded, because of the {{ $labels.link }}.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidenceunguarded'

      - alert: EvidenceRulesBehind
        expr: >-
          (max by (flag_key) (evidence_responder_late_links{link="rules"} or evidence_late_links{link="rules"}))
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (max by (flag_key) (evidence_responder_late_links{link="rules"} or evidence_late_links{link="rules"}))
        for: 30s
        keep_firing_for: 2m
        labels: {severity: page}
        annotations:
          summary: The rollback rules of {{ $labels.flag_key }} are not evaluated.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencerulesbehind'

      - alert: EvidenceVariationSilent
        expr: >-
          (max by (flag_key) (evidence_responder_late_links{link="service"}))
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (max by (flag_key) (evidence_responder_late_links{link="service"}))
        for: 15s
        keep_firing_for: 2m
        labels: {severity: page}
        annotations:
          summary: The exposures of a variation in {{ $labels.flag_key }} have stopped.
          description: >-
            Its users may get no answer, and no rollback rule can see that. Likely causes: its model server hangs, its pods have crashed or
            cannot reach Kafka, or its exposures are dead letters. evidence status names the variation.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencevariationsilent'

      - alert: EvidenceLakeDiskFilling
        expr: min(evidence_lake_free_bytes / evidence_lake_size_bytes) < 0.1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: Only {{ $value | humanizePercentage }} of the lake's disk is free.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencelakediskfilling'

      - alert: EvidenceMaintenanceFailing
        expr: sum by (step) (increase(evidence_maintenance_failures_total[90m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: The maintenance task {{ $labels.step }} has failed; ingestion continues.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencemaintenancefailing'

      - alert: EvidenceFencedOften
        expr: sum(increase(evidence_fenced_total[15m])) > 5
        labels: {severity: ticket}
        annotations:
          summary: Workers were fenced {{ $value | humanize }} times in 15 minutes.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencefencedoften'

      - alert: EvidenceFlagFileInvalid
        expr: max by (file) (evidence_invalid_flag_files) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: The flag file {{ $labels.file }} has an error; its last valid version stays in use.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidenceflagfileinvalid'

      - alert: EvidenceFlagFilesOutdated
        expr: evidence_outdated_flag_files > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} flag files of {{ $labels.instance }} are older than the versions in the lake."
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidenceflagfilesoutdated'

  - name: how many records are usual
    rules:
      # Record counts over three time spans. Silence is noticed after minutes in a busy topic, and after hours in a quiet topic.
      - record: evidence:records:increase
        expr: sum by (topic) (increase(evidence_records_total[10m]))
        labels: {span: 10m}
      - record: evidence:records:increase
        expr: sum by (topic) (increase(evidence_records_total[1h]))
        labels: {span: 1h}
      - record: evidence:records:increase
        expr: sum by (topic) (increase(evidence_records_total[12h]))
        labels: {span: 12h}
      # The usual count is the lowest count within an hour of this time, yesterday or a week ago. That allows for nights,
      # weekends and batch jobs.
      - record: evidence:records:usual
        expr: >-
          min by (topic, span) (
            min_over_time(evidence:records:increase[2h] offset 23h)
            or label_replace(min_over_time(evidence:records:increase[2h] offset 167h), "week", "last", "", "")
          )

  - name: telemetry is broken
    rules:
      # If 15 records are usual in a span, the probability of getting no record by chance is one in three million.
      - alert: EvidenceTopicSilent
        # On a day with less traffic in all topics, the usual count is scaled down.
        expr: >-
          max by (topic) (
            evidence:records:increase == 0
            and evidence:records:usual * on (span) group_left
              clamp_max(max by (span) (evidence:records:increase / (evidence:records:usual > 0)), 1) > 15
          )
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.topic }} is unusually silent, while other topics have records."
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencetopicsilent'

      - alert: EvidenceAllTopicsSilent
        expr: >-
          max(sum by (span) (evidence:records:increase) == 0 and sum by (span) (evidence:records:usual) > 15)
        for: 5m
        labels: {severity: page}
        annotations:
          summary: All topics are unusually silent.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencealltopicssilent'

      - record: evidence:refused:rate
        expr: sum by (flag_key, reason) (rate(evidence_dead_letters_total{reason!~"late|no_exposure|misplaced|internal"}[10m]))

      # Records without a known flag have the flag_key `other`, and can only be compared with all records.
      - alert: EvidenceRecordsRefused
        expr: >-
          (
            (
              evidence:refused:rate / on (flag_key) group_left sum by (flag_key) (rate(evidence_events_total[10m]))
              or evidence:refused:rate / on () group_left sum(rate(evidence_records_total[10m]))
            ) > 0.001
            and sum by (flag_key, reason) (increase(evidence_dead_letters_total[1h])) >= 5
          )
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (
            (
              evidence:refused:rate / on (flag_key) group_left sum by (flag_key) (rate(evidence_events_total[10m]))
              or evidence:refused:rate / on () group_left sum(rate(evidence_records_total[10m]))
            ) > 0.001
            and sum by (flag_key, reason) (increase(evidence_dead_letters_total[1h])) >= 5
          )
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "Records of the flag {{ $labels.flag_key }} are rejected: {{ $labels.reason }}."
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencerecordsrefused'

      - alert: EvidenceMetricWithoutValues
        expr: >-
          (max by (flag_key, event, field, type) (evidence_valueless_fields) == 1)
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (max by (flag_key, event, field, type) (evidence_valueless_fields) == 1)
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.flag_key }} gets no values: {{ with $labels.field }}{{ . }} in {{ end }}{{ $labels.event }} is {{ $labels.type }}."
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencemetricwithoutvalues'

      - alert: EvidenceTopicLosesEvents
        expr: max by (topic, setting) (evidence_lossy_topic_settings{level="error"}) == 1
        labels: {severity: page}
        annotations:
          summary: "The topic {{ $labels.topic }} loses events because of its {{ $labels.setting }}."
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencetopiclosesevents'

      - alert: EvidenceInternalErrors
        # compares the sums, since `increase` does not see the first record of a series
        expr: >-
          sum(evidence_dead_letters_total{reason="internal"})
          > (sum(evidence_dead_letters_total{reason="internal"} offset 1h) or vector(0))
        labels: {severity: ticket}
        annotations:
          summary: Records triggered an internal error.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidenceinternalerrors'

      - alert: EvidenceWrongPartitioner
        expr: >-
          sum by (partitioner) (rate(evidence_misplaced_total[5m]))
          / ignoring (partitioner) group_left sum(rate(evidence_records_total[5m])) > 0.01
          and sum by (partitioner) (increase(evidence_misplaced_total[1h])) >= 5
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the records are in the wrong partition; the producer's partitioner is {{ $labels.partitioner }}."
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencewrongpartitioner'

      # A record is found late at the next close, up to an hour after it was read.
      - alert: EvidenceRecordsLate
        expr: >-
          (
            sum by (flag_key) (rate(evidence_dead_letters_total{reason="late"}[90m]))
            / sum by (flag_key) (rate(evidence_events_total[90m])) > 0.01
            and sum by (flag_key) (increase(evidence_dead_letters_total{reason="late"}[30m])) >= 5
          )
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (
            sum by (flag_key) (rate(evidence_dead_letters_total{reason="late"}[90m]))
            / sum by (flag_key) (rate(evidence_events_total[90m])) > 0.01
            and sum by (flag_key) (increase(evidence_dead_letters_total{reason="late"}[30m])) >= 5
          )
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Over 1% of the records of {{ $labels.flag_key }} arrived after their window had closed.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencerecordslate'

      # Both counts are taken a fact window after the records were read, when the traffic may be far lower.
      - alert: EvidenceExposuresMissing
        expr: >-
          (
            sum by (flag_key) (rate(evidence_dead_letters_total{reason="no_exposure"}[30m]))
            / sum by (flag_key) (rate(evidence_joined_total[30m])) > 0.05
            and sum by (flag_key) (increase(evidence_dead_letters_total{reason="no_exposure"}[30m])) >= 5
          )
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (
            sum by (flag_key) (rate(evidence_dead_letters_total{reason="no_exposure"}[30m]))
            / sum by (flag_key) (rate(evidence_joined_total[30m])) > 0.05
            and sum by (flag_key) (increase(evidence_dead_letters_total{reason="no_exposure"}[30m])) >= 5
          )
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Over 5% of the records of {{ $labels.flag_key }} have no exposure of their unit.
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidenceexposuresmissing'

      - alert: EvidenceFactsDoubtful
        expr: >-
          (
            sum by (flag_key, mark) (increase(evidence_marked_facts_total[1h]))
            / on (flag_key) group_left sum by (flag_key) (increase(evidence_facts_total[1h])) > 0.2
            and sum by (flag_key, mark) (increase(evidence_marked_facts_total[1h])) >= 5
          )
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (
            sum by (flag_key, mark) (increase(evidence_marked_facts_total[1h]))
            / on (flag_key) group_left sum by (flag_key) (increase(evidence_facts_total[1h])) > 0.2
            and sum by (flag_key, mark) (increase(evidence_marked_facts_total[1h])) >= 5
          )
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the facts of {{ $labels.flag_key }} are marked {{ $labels.mark }}."
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencefactsdoubtful'

  - name: a release does harm
    rules:
      # 1 for each flag, with the owner that workers have last reported, even if they are down. It precedes this group's alerts, which
      # fire at their first evaluation. Alerts use `topk`, since a restart of Prometheus may leave a former owner's series.
      - record: evidence:flag:owner
        expr: group by (flag_key, owner) (topk by (flag_key) (1, last_over_time(evidence_flag_owner_timestamp_seconds[1d])))

      # The open signals, with the time at which each was raised. They keep their state for a day while no worker runs.
      - record: evidence:signals:open
        expr: >-
          max by (flag_key, rule, variation, segment, severity) (last_over_time(evidence_rollback_signal_timestamp_seconds[1d]))
          > max by (flag_key, rule, variation, segment, severity) (last_over_time(evidence_rollback_signal_end_timestamp_seconds[1d]))

      # Each alert follows an incident: it fires from a variation's first signal until an hour after its last signal has ended.
      # `bottomk` gives a new alert the `rule` and `segment` of that first signal, and `ALERTS` keeps them: with other labels,
      # it would be a second alert. A verified rollback resolves the first alert at once.
      - alert: EvidenceRollbackSignal
        expr: >-
          (
            (
              max by (flag_key, rule, variation, segment) (ALERTS{alertname="EvidenceRollbackSignal"})
              and on (flag_key, variation) (
                evidence:signals:open{severity="severe"}
                or time() - last_over_time(evidence_rollback_signal_end_timestamp_seconds{severity="severe"}[1d]) < 3600
              )
              or on (flag_key, variation, segment) bottomk by (flag_key, variation) (1, evidence:signals:open{severity="severe", segment=""})
              or on (flag_key, variation) bottomk by (flag_key, variation) (1, evidence:signals:open{severity="severe"})
            ) unless on (flag_key, variation) max by (flag_key, variation) (
              last_over_time(evidence_rollback_signal_timestamp_seconds{severity="severe"}[1d])
            ) <= max by (flag_key, variation) (last_over_time(evidence_responder_rolled_back_timestamp_seconds[1d]))
          )
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (
            (
              max by (flag_key, rule, variation, segment) (ALERTS{alertname="EvidenceRollbackSignal"})
              and on (flag_key, variation) (
                evidence:signals:open{severity="severe"}
                or time() - last_over_time(evidence_rollback_signal_end_timestamp_seconds{severity="severe"}[1d]) < 3600
              )
              or on (flag_key, variation, segment) bottomk by (flag_key, variation) (1, evidence:signals:open{severity="severe", segment=""})
              or on (flag_key, variation) bottomk by (flag_key, variation) (1, evidence:signals:open{severity="severe"})
            ) unless on (flag_key, variation) max by (flag_key, variation) (
              last_over_time(evidence_rollback_signal_timestamp_seconds{severity="severe"}[1d])
            ) <= max by (flag_key, variation) (last_over_time(evidence_responder_rolled_back_timestamp_seconds[1d]))
          )
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.flag_key }}: rollback rules report an incident{{ with $labels.variation }} of {{ . }}{{ end }}."
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencerollbacksignal'
          dashboard_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/signals/'

      - alert: EvidenceExcludedUsersFailing
        expr: >-
          (
            max by (flag_key, rule, variation, segment) (ALERTS{alertname="EvidenceExcludedUsersFailing"})
            and on (flag_key, variation) evidence:signals:open{severity="warning", segment!=""}
            or on (flag_key, variation) bottomk by (flag_key, variation) (1, evidence:signals:open{severity="warning", segment!=""})
          )
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (
            max by (flag_key, rule, variation, segment) (ALERTS{alertname="EvidenceExcludedUsersFailing"})
            and on (flag_key, variation) evidence:signals:open{severity="warning", segment!=""}
            or on (flag_key, variation) bottomk by (flag_key, variation) (1, evidence:signals:open{severity="warning", segment!=""})
          )
        keep_firing_for: 1h
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.flag_key }}: requests of {{ $labels.variation }} fail in the excluded segment {{ $labels.segment }}."
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidenceexcludedusersfailing'
          dashboard_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/signals/'

      - alert: EvidenceScaleChanged
        expr: >-
          evidence:signals:open{severity="warning", rule=~"scale:.*"}
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) evidence:signals:open{severity="warning", rule=~"scale:.*"}
        labels: {severity: ticket}
        annotations:
          summary: "A number that {{ $labels.flag_key }} reads may have another unit: {{ $labels.rule }}."
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencescalechanged'
          dashboard_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/signals/'

      - alert: EvidenceTelemetryMissing
        expr: >-
          (
            max by (flag_key, rule, variation, segment) (ALERTS{alertname="EvidenceTelemetryMissing"})
            and on (flag_key, variation) evidence:signals:open{severity="warning", segment="", rule!~"(field|scale):.*|.*:(slow|expensive)"}
            or on (flag_key, variation) bottomk by (flag_key, variation) (1, evidence:signals:open{severity="warning", segment="", rule!~"(field|scale):.*|.*:(slow|expensive)"})
          )
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (
            max by (flag_key, rule, variation, segment) (ALERTS{alertname="EvidenceTelemetryMissing"})
            and on (flag_key, variation) evidence:signals:open{severity="warning", segment="", rule!~"(field|scale):.*|.*:(slow|expensive)"}
            or on (flag_key, variation) bottomk by (flag_key, variation) (1, evidence:signals:open{severity="warning", segment="", rule!~"(field|scale):.*|.*:(slow|expensive)"})
          )
        keep_firing_for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.flag_key }}{{ with $labels.variation }} has no telemetry for {{ . }}{{ else }} has no telemetry{{ end }}."
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencetelemetrymissing'
          dashboard_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/signals/'

      - alert: EvidenceModelUnusual
        expr: >-
          (
            max by (flag_key, rule, variation, segment) (ALERTS{alertname="EvidenceModelUnusual"})
            and on (flag_key, variation) evidence:signals:open{severity="warning", rule=~".*:(slow|expensive)"}
            or on (flag_key, variation) bottomk by (flag_key, variation) (1, evidence:signals:open{severity="warning", rule=~".*:(slow|expensive)"})
          )
          * on (flag_key) group_left (owner) topk by (flag_key) (1, evidence:flag:owner)
          or on (flag_key) (
            max by (flag_key, rule, variation, segment) (ALERTS{alertname="EvidenceModelUnusual"})
            and on (flag_key, variation) evidence:signals:open{severity="warning", rule=~".*:(slow|expensive)"}
            or on (flag_key, variation) bottomk by (flag_key, variation) (1, evidence:signals:open{severity="warning", rule=~".*:(slow|expensive)"})
          )
        keep_firing_for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.flag_key }}: {{ $labels.variation }} is far slower or costlier than usual."
          runbook_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/docs/alerts.md#evidencemodelunusual'
          dashboard_url: '{{ or $externalLabels.evidence_url "http://localhost:8080" }}/signals/'
