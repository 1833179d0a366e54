# Cases in which each alert fires, and in which it does not: `promtool test rules tests/monitoring/alerts.yml`.

rule_files: [../../monitoring/prometheus/alerts.yml]
evaluation_interval: 1m
group_eval_order: [who owns a flag, evidence is stuck, evidence falls behind, how many records are usual, telemetry is broken, a release does harm]

tests:
  - name: EvidenceWorkerDown fires
    interval: 1m
    input_series: [{series: 'up{job="evidence",instance="a"}', values: 1x3 0x10}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceWorkerDown",alertstate="firing"}'
        eval_time: 8m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceWorkerDown",alertstate="firing",instance="a",job="evidence",severity="page"}', value: 1}]
  - name: EvidenceWorkerDown fires where nothing is scraped at all
    interval: 1m
    input_series: [{series: 'up{job="other"}', values: 1x10}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceWorkerDown",alertstate="firing"}'
        eval_time: 8m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceWorkerDown",alertstate="firing",job="evidence",severity="page"}', value: 1}]
  - name: EvidenceWorkerDown keeps quiet while a worker restarts
    interval: 1m
    input_series: [{series: 'up{job="evidence",instance="a"}', values: 1x3 0 1x10}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceWorkerDown",alertstate="firing"}', eval_time: 8m}]

  - name: EvidencePartitionsUnowned fires
    interval: 1m
    input_series:
      - {series: 'evidence_assigned_partitions{instance="a"}', values: 6x10}
      - {series: 'evidence_topic_partitions{instance="a"}', values: 12x10}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidencePartitionsUnowned",alertstate="firing"}'
        eval_time: 5m
        exp_samples: [{labels: 'ALERTS{alertname="EvidencePartitionsUnowned",alertstate="firing",severity="page"}', value: 1}]
  - name: EvidencePartitionsUnowned keeps quiet if two workers own all partitions, and during a rebalance
    interval: 1m
    input_series:
      - {series: 'evidence_assigned_partitions{instance="a"}', values: 6x3 0 6x10}
      - {series: 'evidence_assigned_partitions{instance="b"}', values: 6x3 0 6x10}
      - {series: 'evidence_topic_partitions{instance="a"}', values: 12x10}
      - {series: 'evidence_topic_partitions{instance="b"}', values: 12x10}
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidencePartitionsUnowned",alertstate="firing"}', eval_time: 8m}]

  - name: EvidenceRulesBehind fires once per flag, not for a moment's delay, and links to its runbook
    interval: 15s
    external_labels: {evidence_url: "https://tools.example.com/evidence"}
    input_series:
      - {series: 'evidence_late_links{link="rules",flag_key="route"}', values: 1 stale _x10 1x20}
      - {series: 'evidence_responder_late_links{link="rules",flag_key="route"}', values: _x14 1x20}
    alert_rule_test:
      - {alertname: EvidenceRulesBehind, eval_time: 2m}
      - {alertname: EvidenceUnguarded, eval_time: 6m}
      - alertname: EvidenceRulesBehind
        eval_time: 6m
        exp_alerts:
          - exp_labels: {flag_key: route, severity: page}
            exp_annotations:
              summary: The rollback rules of route are not evaluated.
              runbook_url: https://tools.example.com/evidence/docs/alerts.md#evidencerulesbehind
  - name: EvidenceVariationSilent fires for its flag, and does not call all flags unguarded
    interval: 1m
    input_series: [{series: 'evidence_responder_late_links{link="service",flag_key="route"}', values: 1x10}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceUnguarded"}', eval_time: 1m}
      - {expr: 'ALERTS{alertname="EvidenceVariationSilent",alertstate="firing"}', eval_time: 0m}
      - expr: 'ALERTS{alertname="EvidenceVariationSilent",alertstate="firing"}'
        eval_time: 1m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceVariationSilent",alertstate="firing",flag_key="route",severity="page"}', value: 1}]
  - name: EvidenceUnguarded names the link
    interval: 1m
    input_series: [{series: 'evidence_responder_late_links{link="lake"}', values: 1x10}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceUnguarded",alertstate="firing"}'
        eval_time: 1m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceUnguarded",alertstate="firing",link="lake",severity="page"}', value: 1}]

  - name: EvidenceCheckpointOverdue fires
    interval: 1m
    input_series: [{series: 'evidence_checkpoint_age_seconds{instance="a",partition="3"}', values: 0+60x20}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceCheckpointOverdue",alertstate="firing"}'
        eval_time: 8m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceCheckpointOverdue",alertstate="firing",partition="3",severity="page"}', value: 1}]
  - name: EvidenceCheckpointOverdue keeps quiet if there is a checkpoint each minute
    interval: 1m
    input_series: [{series: 'evidence_checkpoint_age_seconds{instance="a",partition="3"}', values: 60x20}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceCheckpointOverdue",alertstate="firing"}', eval_time: 15m}]

  - name: EvidenceStorageFailing fires
    interval: 1m
    input_series: [{series: 'evidence_storage_failures_total{instance="a"}', values: 0x3 1+12x10}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceStorageFailing",alertstate="firing"}'
        eval_time: 6m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceStorageFailing",alertstate="firing",instance="a",severity="page"}', value: 1}]
  - name: EvidenceStorageFailing keeps quiet five minutes after the disk is repaired
    interval: 1m
    input_series: [{series: 'evidence_storage_failures_total{instance="a"}', values: 0x3 7x20}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceStorageFailing",alertstate="firing"}', eval_time: 12m}]

  - name: EvidenceDeadLettersBlocked fires
    interval: 1m
    input_series: [{series: 'evidence_unacknowledged_seconds{instance="a"}', values: 0x3 0+60x20}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceDeadLettersBlocked",alertstate="firing"}'
        eval_time: 14m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceDeadLettersBlocked",alertstate="firing",instance="a",severity="page"}', value: 1}]
  - name: EvidenceDeadLettersBlocked keeps quiet if dead letters are acknowledged in time
    interval: 1m
    input_series: [{series: 'evidence_unacknowledged_seconds{instance="a"}', values: 0.1 0 0.2 20 0 0.1 0 90 0 0.1 0.3 0 0 0}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceDeadLettersBlocked",alertstate="firing"}', eval_time: 13m}]

  - name: EvidenceNotReady fires
    interval: 1m
    input_series: [{series: 'evidence_ready{instance="a"}', values: 1x2 0x20}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceNotReady",alertstate="firing"}'
        eval_time: 10m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceNotReady",alertstate="firing",instance="a",severity="page"}', value: 1}]
  - name: EvidenceNotReady keeps quiet while a worker starts
    interval: 1m
    input_series: [{series: 'evidence_ready{instance="a"}', values: 0x2 1x20}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceNotReady",alertstate="firing"}', eval_time: 10m}]

  - name: EvidenceLagHigh fires
    interval: 1m
    input_series:
      - {series: 'evidence_lag_seconds{instance="a",topic="outcomes",partition="0"}', values: 700x30}
      - {series: 'evidence_lag_seconds{instance="a",topic="outcomes",partition="1"}', values: 0x30}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceLagHigh",alertstate="firing"}'
        eval_time: 12m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceLagHigh",alertstate="firing",severity="ticket",topic="outcomes"}', value: 1}]
  - name: EvidenceLagHigh keeps quiet if workers soon catch up
    interval: 1m
    input_series: [{series: 'evidence_lag_seconds{instance="a",topic="outcomes",partition="0"}', values: 900x8 0x20}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceLagHigh",alertstate="firing"}', eval_time: 15m}]

  - name: EvidenceWatermarkHeld fires
    interval: 1m
    input_series: [{series: 'evidence_watermark_lag_seconds{instance="a",partition="2"}', values: 1700+60x30}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceWatermarkHeld",alertstate="firing"}'
        eval_time: 14m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceWatermarkHeld",alertstate="firing",partition="2",severity="ticket"}', value: 1}]
  - name: EvidenceWatermarkHeld keeps quiet if the watermark soon moves again
    interval: 1m
    input_series: [{series: 'evidence_watermark_lag_seconds{instance="a",partition="2"}', values: 1900x8 60x20}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceWatermarkHeld",alertstate="firing"}', eval_time: 14m}]

  - name: EvidenceLakeDiskFilling fires
    interval: 1m
    input_series:
      - {series: 'evidence_lake_free_bytes{instance="a"}', values: 9x20}
      - {series: 'evidence_lake_size_bytes{instance="a"}', values: 100x20}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceLakeDiskFilling",alertstate="firing"}'
        eval_time: 6m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceLakeDiskFilling",alertstate="firing",severity="page"}', value: 1}]
  - name: EvidenceLakeDiskFilling keeps quiet where a fifth is free
    interval: 1m
    input_series:
      - {series: 'evidence_lake_free_bytes{instance="a"}', values: 20x20}
      - {series: 'evidence_lake_size_bytes{instance="a"}', values: 100x20}
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceLakeDiskFilling",alertstate="firing"}', eval_time: 15m}]

  - name: EvidenceMaintenanceFailing fires between two hourly attempts
    interval: 1m
    input_series: [{series: 'evidence_maintenance_failures_total{instance="a",step="compaction"}', values: 0x3 1x70}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceMaintenanceFailing",alertstate="firing"}'
        eval_time: 63m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceMaintenanceFailing",alertstate="firing",severity="ticket",step="compaction"}', value: 1}]
  - name: EvidenceMaintenanceFailing keeps quiet once the step succeeds
    interval: 1m
    input_series: [{series: 'evidence_maintenance_failures_total{instance="a",step="merge"}', values: 0x3 2x100}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceMaintenanceFailing",alertstate="firing"}', eval_time: 100m}]

  - name: EvidenceFencedOften fires
    interval: 1m
    input_series: [{series: 'evidence_fenced_total{instance="a"}', values: 0+1x20}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceFencedOften",alertstate="firing"}'
        eval_time: 15m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceFencedOften",alertstate="firing",severity="ticket"}', value: 1}]
  - name: EvidenceFencedOften keeps quiet at a handover
    interval: 1m
    input_series: [{series: 'evidence_fenced_total{instance="a"}', values: 0x5 2x20}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceFencedOften",alertstate="firing"}', eval_time: 15m}]

  - name: EvidenceFlagFileInvalid fires once for all workers, and names the file
    interval: 1m
    input_series:
      - {series: 'evidence_invalid_flag_files{instance="a",file="flags/search.yaml"}', values: 1x10}
      - {series: 'evidence_invalid_flag_files{instance="b",file="flags/search.yaml"}', values: 1x10}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceFlagFileInvalid",alertstate="firing"}'
        eval_time: 3m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceFlagFileInvalid",alertstate="firing",file="flags/search.yaml",severity="ticket"}', value: 1}]
  - name: EvidenceFlagFileInvalid keeps quiet once the file is corrected
    interval: 1m
    input_series: [{series: 'evidence_invalid_flag_files{instance="a",file="flags/search.yaml"}', values: 1x3 stale}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceFlagFileInvalid",alertstate="firing"}', eval_time: 5m}]

  - name: EvidenceFlagFilesOutdated fires
    interval: 1m
    input_series: [{series: 'evidence_outdated_flag_files{instance="a"}', values: 2x60}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceFlagFilesOutdated",alertstate="firing"}'
        eval_time: 40m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceFlagFilesOutdated",alertstate="firing",instance="a",severity="ticket"}', value: 1}]
  - name: EvidenceFlagFilesOutdated keeps quiet during a deployment
    interval: 1m
    input_series: [{series: 'evidence_outdated_flag_files{instance="a"}', values: 2x10 0x60}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceFlagFilesOutdated",alertstate="firing"}', eval_time: 40m}]

  - name: EvidenceRecordsRefused fires for the flag whose records are refused
    interval: 1m
    input_series:
      - {series: 'evidence_records_total{instance="a",topic="outcomes"}', values: 0+1000x30}
      - {series: 'evidence_dead_letters_total{instance="a",flag_key="route",variation="a",reason="schema_violation"}', values: 0+3x30}
      - {series: 'evidence_dead_letters_total{instance="b",flag_key="route",variation="b",reason="schema_violation"}', values: 0+2x30}
    alert_rule_test:
      - alertname: EvidenceRecordsRefused
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: page, flag_key: route, reason: schema_violation}
            exp_annotations:
              summary: "Records of the flag route are rejected: schema_violation."
              runbook_url: http://localhost:8080/docs/alerts.md#evidencerecordsrefused
  - name: EvidenceRecordsRefused keeps quiet for single records and for late ones
    interval: 1m
    input_series:
      - {series: 'evidence_records_total{instance="a",topic="outcomes"}', values: 0+10000x30}
      - {series: 'evidence_dead_letters_total{instance="a",flag_key="route",variation="a",reason="not_json"}', values: 0+1x30}
      - {series: 'evidence_dead_letters_total{instance="a",flag_key="route",variation="a",reason="late"}', values: 0+500x30}
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceRecordsRefused",alertstate="firing"}', eval_time: 15m}]

  - name: EvidenceRecordsRefused keeps quiet for two records in an hour of the night
    interval: 1m
    input_series:
      - {series: 'evidence_records_total{instance="a",topic="outcomes"}', values: 0+1x90}
      - {series: 'evidence_dead_letters_total{instance="a",flag_key="route",variation="a",reason="schema_violation"}', values: 0x20 1x25 2x45}
    promql_expr_test: [{expr: 'count_over_time(ALERTS{alertname="EvidenceRecordsRefused",alertstate="firing"}[90m])', eval_time: 90m}]

  - name: EvidenceInternalErrors fires at the first record
    interval: 1m
    input_series:
      - {series: 'evidence_dead_letters_total{instance="a",flag_key="route",variation="a",reason="internal"}', values: _x5 1x90}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceInternalErrors",alertstate="firing"}'
        eval_time: 10m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceInternalErrors",alertstate="firing",severity="ticket"}', value: 1}]
  - name: EvidenceInternalErrors keeps quiet an hour later, and for other reasons
    interval: 1m
    input_series:
      - {series: 'evidence_dead_letters_total{instance="a",flag_key="route",variation="a",reason="internal"}', values: _x5 1x90}
      - {series: 'evidence_dead_letters_total{instance="a",flag_key="route",variation="a",reason="not_json"}', values: 0+9x90}
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceInternalErrors",alertstate="firing"}', eval_time: 80m}]

  - name: EvidenceWrongPartitioner fires
    interval: 1m
    input_series:
      - {series: 'evidence_records_total{instance="a",topic="outcomes"}', values: 0+100x20}
      - {series: 'evidence_misplaced_total{instance="a",partitioner="crc32"}', values: 0+30x20}
      - {series: 'evidence_misplaced_total{instance="a",partitioner="unknown"}', values: 0x20}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceWrongPartitioner",alertstate="firing"}'
        eval_time: 8m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceWrongPartitioner",alertstate="firing",partitioner="crc32",severity="page"}', value: 1}]
  - name: EvidenceWrongPartitioner keeps quiet for a stray record
    interval: 1m
    input_series:
      - {series: 'evidence_records_total{instance="a",topic="outcomes"}', values: 0+1000x20}
      - {series: 'evidence_misplaced_total{instance="a",partitioner="crc32"}', values: 0x5 1x20}
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceWrongPartitioner",alertstate="firing"}', eval_time: 10m}]

  - name: EvidenceRecordsRefused judges each flag, and names the last owner that any worker has reported
    interval: 1m
    input_series:
      - {series: 'evidence_records_total{topic="outcomes"}', values: 0+100000x30}
      - {series: 'evidence_events_total{flag_key="large"}', values: 0+99000x30}
      - {series: 'evidence_events_total{flag_key="small"}', values: 0x30}
      - {series: 'evidence_events_total{flag_key="tiny"}', values: 0+1x30}
      - {series: 'evidence_dead_letters_total{flag_key="large",reason="schema_violation"}', values: 0+3x30}
      - {series: 'evidence_dead_letters_total{flag_key="small",reason="schema_violation"}', values: 0+3x30}
      - {series: 'evidence_dead_letters_total{flag_key="tiny",reason="schema_violation"}', values: 0x10 4x20}
      - {series: 'evidence_dead_letters_total{flag_key="other",reason="unknown_flag"}', values: 0+3x30}
      - {series: 'evidence_flag_owner_timestamp_seconds{flag_key="small",owner="former"}', values: 1 2 stale}
      - {series: 'evidence_flag_owner_timestamp_seconds{flag_key="small",owner="search"}', values: _ _ 3 4 stale}
      - {series: 'evidence_flag_owner_timestamp_seconds{flag_key="large",owner="support"}', values: 1+1x30}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceRecordsRefused",alertstate="firing"}'
        eval_time: 15m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceRecordsRefused",alertstate="firing",flag_key="small",owner="search",reason="schema_violation",severity="page"}', value: 1}]

  - name: EvidenceSourceFileInvalid fires until the file is corrected
    interval: 1m
    input_series: [{series: 'evidence_relay_invalid_source_files{instance="a",file="billing.yaml"}', values: 1x7 stale}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceSourceFileInvalid",alertstate="firing"}'
        eval_time: 6m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceSourceFileInvalid",alertstate="firing",file="billing.yaml",severity="page"}', value: 1}]
      - {expr: 'ALERTS{alertname="EvidenceSourceFileInvalid",alertstate="firing"}', eval_time: 9m}

  - name: EvidenceRecordsLate keeps quiet for a few records of a batch that an hourly close finds
    interval: 1m
    input_series:
      - {series: 'evidence_events_total{flag_key="route"}', values: 0x5 10000x180}
      - {series: 'evidence_dead_letters_total{flag_key="route",reason="late"}', values: 0x60 20x125}
    promql_expr_test: [{expr: 'count_over_time(ALERTS{alertname="EvidenceRecordsLate",alertstate="firing"}[3h])', eval_time: 3h}]
  - name: EvidenceRecordsLate fires
    interval: 1m
    input_series:
      - {series: 'evidence_events_total{instance="a",flag_key="large"}', values: 0+100000x60}
      - {series: 'evidence_events_total{instance="a",flag_key="route"}', values: 0+100x60}
      - {series: 'evidence_dead_letters_total{instance="a",flag_key="route",reason="late"}', values: 0+2x60}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceRecordsLate",alertstate="firing"}'
        eval_time: 40m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceRecordsLate",alertstate="firing",flag_key="route",severity="ticket"}', value: 1}]
  - name: EvidenceRecordsLate keeps quiet at one in a thousand, and for duplicates
    interval: 1m
    input_series:
      - {series: 'evidence_events_total{instance="a",flag_key="large"}', values: 0+100000x60}
      - {series: 'evidence_events_total{instance="a",flag_key="route"}', values: 0+1000x60}
      - {series: 'evidence_dead_letters_total{instance="a",flag_key="route",reason="late"}', values: 0+1x60}
      - {series: 'evidence_unjoined_total{instance="a",reason="duplicate"}', values: 0+100x60}
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceRecordsLate",alertstate="firing"}', eval_time: 40m}]

  - name: EvidenceExposuresMissing fires
    interval: 1m
    input_series:
      - {series: 'evidence_events_total{instance="a",flag_key="route"}', values: 9000x60}
      - {series: 'evidence_joined_total{instance="a",flag_key="large"}', values: 0+100000x60}
      - {series: 'evidence_joined_total{instance="a",flag_key="route"}', values: 0+100x60}
      - {series: 'evidence_dead_letters_total{instance="a",flag_key="route",reason="no_exposure"}', values: 0+8x60}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceExposuresMissing",alertstate="firing"}'
        eval_time: 40m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceExposuresMissing",alertstate="firing",flag_key="route",severity="ticket"}', value: 1}]
  - name: EvidenceExposuresMissing keeps quiet at one in a hundred, also after the traffic has ended
    interval: 1m
    input_series:
      - {series: 'evidence_events_total{instance="a",flag_key="route"}', values: 9000x60}
      - {series: 'evidence_joined_total{instance="a",flag_key="large"}', values: 0+100000x60}
      - {series: 'evidence_joined_total{instance="a",flag_key="route"}', values: 0+100x60}
      - {series: 'evidence_dead_letters_total{instance="a",flag_key="route",reason="no_exposure"}', values: 0+1x60}
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceExposuresMissing",alertstate="firing"}', eval_time: 40m}]

  - name: EvidenceFactsDoubtful fires
    interval: 1m
    input_series:
      - {series: 'evidence_facts_total{instance="a",flag_key="route"}', values: 0+100x90}
      - {series: 'evidence_marked_facts_total{instance="a",flag_key="route",mark="fallback_contaminated"}', values: 0+50x90}
      - {series: 'evidence_marked_facts_total{instance="a",flag_key="route",mark="crossover"}', values: 0+1x90}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceFactsDoubtful",alertstate="firing"}'
        eval_time: 70m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceFactsDoubtful",alertstate="firing",flag_key="route",mark="fallback_contaminated",severity="ticket"}', value: 1}]
  - name: EvidenceFactsDoubtful keeps quiet where no fact was published
    interval: 1m
    input_series:
      - {series: 'evidence_facts_total{instance="a",flag_key="route"}', values: 100x90}
      - {series: 'evidence_marked_facts_total{instance="a",flag_key="route",mark="crossover"}', values: 50x90}
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceFactsDoubtful",alertstate="firing"}', eval_time: 70m}]

  - name: EvidenceRollbackSignal fires once for harm that lasts, whichever workers stop and start meanwhile
    interval: 1m
    input_series: # worker a stops after 10 minutes, b starts at 4:10
      - {series: 'evidence_rollback_signal_timestamp_seconds{instance="a",flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: _x2 120x8 stale}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{instance="a",flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: _x2 0x8 stale}
      - {series: 'evidence_rollback_signal_timestamp_seconds{instance="b",flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: _x250 120x50}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{instance="b",flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: _x250 0x50}
    promql_expr_test:
      - expr: 'count_over_time(ALERTS{alertname="EvidenceRollbackSignal",alertstate="firing"}[5h])'
        eval_time: 299m
        exp_samples: [{labels: '{alertname="EvidenceRollbackSignal",alertstate="firing",flag_key="route",rule="fallbacks",variation="candidate",severity="page"}', value: 298}]
  - name: EvidenceRollbackSignal fires for the fallback as well while the candidate does harm
    interval: 1m
    input_series:
      - {series: 'evidence_rollback_signal_timestamp_seconds{instance="a",flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: 120x60}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{instance="a",flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: 0x60}
      - {series: 'evidence_rollback_signal_timestamp_seconds{instance="a",flag_key="route",rule="fallbacks",variation="fallback",severity="severe"}', values: _x20 1200x40}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{instance="a",flag_key="route",rule="fallbacks",variation="fallback",severity="severe"}', values: _x20 0x40}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceRollbackSignal",alertstate="firing"}'
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="EvidenceRollbackSignal",alertstate="firing",flag_key="route",rule="fallbacks",variation="candidate",severity="page"}', value: 1}
          - {labels: 'ALERTS{alertname="EvidenceRollbackSignal",alertstate="firing",flag_key="route",rule="fallbacks",variation="fallback",severity="page"}', value: 1}
  - name: EvidenceRollbackSignal keeps quiet an hour after the harm has ended, also if a worker that died had not seen that
    interval: 1m
    input_series:
      - {series: 'evidence_rollback_signal_timestamp_seconds{instance="a",flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: 120x8 stale}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{instance="a",flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: 0x8 stale}
      - {series: 'evidence_rollback_signal_timestamp_seconds{instance="b",flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: 120x100}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{instance="b",flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: 0x30 1800x70}
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceRollbackSignal",alertstate="firing"}', eval_time: 91m}]
  - name: EvidenceRollbackSignal fires without a pause for signals of several rules that are less than an hour apart
    interval: 1m
    input_series:
      - {series: 'evidence_rollback_signal_timestamp_seconds{flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: 1x200}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: 0x4 300x195}
      - {series: 'evidence_rollback_signal_timestamp_seconds{flag_key="route",rule="gross_harm",variation="candidate",severity="severe"}', values: _x60 3600x140}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{flag_key="route",rule="gross_harm",variation="candidate",severity="severe"}', values: _x60 0x4 3900x135}
    promql_expr_test:
      - expr: 'count_over_time(ALERTS{alertname="EvidenceRollbackSignal",alertstate="firing"}[5h])'
        eval_time: 190m
        exp_samples: [{labels: '{alertname="EvidenceRollbackSignal",alertstate="firing",flag_key="route",rule="fallbacks",variation="candidate",severity="page"}', value: 125}]
  - name: EvidenceRollbackSignal keeps the rule and segment of its first signal, and fires anew if the harm reaches all users
    interval: 1m
    input_series:
      - {series: 'evidence_rollback_signal_timestamp_seconds{flag_key="route",rule="segments",variation="candidate",segment="plan=free",severity="severe"}', values: 120x10}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{flag_key="route",rule="segments",variation="candidate",segment="plan=free",severity="severe"}', values: 0x5 300x5}
      - {series: 'evidence_rollback_signal_timestamp_seconds{flag_key="route",rule="fallbacks",variation="candidate",segment="",severity="severe"}', values: _x3 60x7}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{flag_key="route",rule="fallbacks",variation="candidate",segment="",severity="severe"}', values: _x3 0x7}
    promql_expr_test:
      - expr: 'count_over_time(ALERTS{alertname="EvidenceRollbackSignal"}[1h])'
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="EvidenceRollbackSignal",alertstate="firing",flag_key="route",rule="segments",segment="plan=free",variation="candidate",severity="page"}', value: 11}
          - {labels: '{alertname="EvidenceRollbackSignal",alertstate="firing",flag_key="route",rule="fallbacks",variation="candidate",severity="page"}', value: 8}
  - name: EvidenceRollbackSignal keeps quiet after a verified rollback, and fires for harm after that
    interval: 1m
    input_series:
      - {series: 'evidence_rollback_signal_timestamp_seconds{flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: 1x19 1200x20}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: 0x9 600x30}
      - {series: 'evidence_responder_rolled_back_timestamp_seconds{flag_key="route",variation="candidate"}', values: _x3 180x5 stale}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceRollbackSignal"}', eval_time: 5m}
      - {expr: 'ALERTS{alertname="EvidenceRollbackSignal"}', eval_time: 19m}
      - {expr: 'count(ALERTS{alertname="EvidenceRollbackSignal"})', eval_time: 21m, exp_samples: [{labels: '{}', value: 1}]}
  - name: EvidenceRollbackSignal keeps quiet for harm that was over when it was found
    interval: 1m
    input_series:
      - {series: 'evidence_rollback_signal_timestamp_seconds{flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: _x10 60x10}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{flag_key="route",rule="fallbacks",variation="candidate",severity="severe"}', values: _x10 300x10}
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceRollbackSignal"}', eval_time: 15m}]

  - name: EvidenceExcludedUsersFailing names the segment, and is no missing telemetry
    interval: 1m
    input_series:
      - {series: 'evidence_rollback_signal_timestamp_seconds{flag_key="route",rule="unanswered",variation="control",segment="plan=enterprise",severity="warning"}', values: _x2 120x3}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{flag_key="route",rule="unanswered",variation="control",segment="plan=enterprise",severity="warning"}', values: _x2 0x3}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceExcludedUsersFailing"}', eval_time: 1m}
      - {expr: 'ALERTS{alertname="EvidenceTelemetryMissing"}', eval_time: 4m}
    alert_rule_test:
      - alertname: EvidenceExcludedUsersFailing
        eval_time: 4m
        exp_alerts:
          - exp_labels: {flag_key: route, rule: unanswered, segment: plan=enterprise, variation: control, severity: page}
            exp_annotations:
              summary: "route: requests of control fail in the excluded segment plan=enterprise."
              runbook_url: http://localhost:8080/docs/alerts.md#evidenceexcludedusersfailing
              dashboard_url: http://localhost:8080/signals/

  - name: EvidenceScaleChanged fires while its warning is open, and is no missing telemetry
    interval: 1m
    input_series:
      - {series: 'evidence_rollback_signal_timestamp_seconds{instance="a",flag_key="route",rule="scale:done.cost",variation="",severity="warning"}', values: 120x60}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{instance="a",flag_key="route",rule="scale:done.cost",variation="",severity="warning"}', values: 0x40 2400x20}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceScaleChanged",alertstate="firing"}'
        eval_time: 30m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceScaleChanged",alertstate="firing",flag_key="route",rule="scale:done.cost",severity="ticket"}', value: 1}]
      - {expr: 'ALERTS{alertname="EvidenceScaleChanged",alertstate="firing"}', eval_time: 45m}
      - {expr: 'ALERTS{alertname="EvidenceTelemetryMissing"}', eval_time: 30m}

  - name: EvidenceTelemetryMissing fires until there has been telemetry for an hour, and wakes nobody
    interval: 1m
    input_series:
      - {series: 'evidence_rollback_signal_timestamp_seconds{instance="a",flag_key="route",rule="silence",variation="",severity="warning"}', values: 120x60}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{instance="a",flag_key="route",rule="silence",variation="",severity="warning"}', values: 0x40 2400x20}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceTelemetryMissing",alertstate="firing"}'
        eval_time: 30m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceTelemetryMissing",alertstate="firing",flag_key="route",rule="silence",severity="ticket"}', value: 1}]
      - {expr: 'count(ALERTS{alertname="EvidenceTelemetryMissing"})', eval_time: 95m, exp_samples: [{labels: '{}', value: 1}]}
      - {expr: 'ALERTS{alertname="EvidenceTelemetryMissing",alertstate="firing"}', eval_time: 105m}

  - name: EvidenceModelUnusual fires until an hour after the warning ends, and is no missing telemetry
    interval: 1m
    input_series:
      - {series: 'evidence_rollback_signal_timestamp_seconds{instance="a",flag_key="route",rule="gross_harm:slow",variation="",severity="warning"}', values: 120x60}
      - {series: 'evidence_rollback_signal_end_timestamp_seconds{instance="a",flag_key="route",rule="gross_harm:slow",variation="",severity="warning"}', values: 0x40 2400x20}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceModelUnusual",alertstate="firing"}'
        eval_time: 30m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceModelUnusual",alertstate="firing",flag_key="route",rule="gross_harm:slow",severity="ticket"}', value: 1}]
      - {expr: 'count(ALERTS{alertname="EvidenceModelUnusual"})', eval_time: 95m, exp_samples: [{labels: '{}', value: 1}]}
      - {expr: 'ALERTS{alertname="EvidenceModelUnusual",alertstate="firing"}', eval_time: 105m}
      - {expr: 'ALERTS{alertname="EvidenceTelemetryMissing"}', eval_time: 30m}

  - name: EvidenceRelayBehind fires for lag, and for a relay that is down
    interval: 1m
    input_series:
      - {series: 'evidence_relay_lag_seconds{topic="t",partition="0"}', values: 700x10}
      - {series: 'up{job="evidence-relay",instance="a"}', values: 0x10}
    promql_expr_test:
      - expr: 'count(ALERTS{alertname="EvidenceRelayBehind",alertstate="firing"})'
        eval_time: 8m
        exp_samples: [{labels: '{}', value: 2}]
  - name: EvidenceRelayBehind keeps quiet for a short lag
    interval: 1m
    input_series: [{series: 'evidence_relay_lag_seconds{topic="t",partition="0"}', values: 0x3 700 700 0x10}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceRelayBehind",alertstate="firing"}', eval_time: 8m}]

  - name: EvidenceRelayDeadLetters fires although most records are skipped
    interval: 1m
    input_series:
      - {series: 'evidence_relay_records_total{topic="t"}', values: 0+10000x20}
      - {series: 'evidence_relay_skipped_total{topic="t"}', values: 0+9900x20}
      - {series: 'evidence_relay_dead_letters_total{topic="t"}', values: 0+5x20}
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceRelayDeadLetters",alertstate="firing"}'
        eval_time: 15m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceRelayDeadLetters",alertstate="firing",severity="ticket",topic="t"}', value: 1}]
  - name: EvidenceRelayDeadLetters keeps quiet for a few
    interval: 1m
    input_series:
      - {series: 'evidence_relay_records_total{topic="t"}', values: 0+10000x20}
      - {series: 'evidence_relay_skipped_total{topic="t"}', values: 0x20}
      - {series: 'evidence_relay_dead_letters_total{topic="t"}', values: 0+5x20}
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceRelayDeadLetters",alertstate="firing"}', eval_time: 15m}]

  - name: EvidenceResponderDown fires once the fault has lasted
    interval: 1m
    input_series: [{series: 'evidence_responder_lag_seconds', values: 2x5 200x30}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceResponderDown",alertstate="firing"}', eval_time: 5m}
      - expr: 'count(ALERTS{alertname="EvidenceResponderDown",alertstate="firing"})'
        eval_time: 25m
        exp_samples: [{labels: '{}', value: 1}]

  - name: EvidenceResponderDown fires when its target disappears
    interval: 1m
    input_series: [{series: 'up{job="evidence-respond"}', values: 1x5}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceResponderDown",alertstate="firing"}', eval_time: 5m}
      - expr: 'count(ALERTS{alertname="EvidenceResponderDown",alertstate="firing"})'
        eval_time: 25m
        exp_samples: [{labels: '{}', value: 1}]

  - name: EvidenceResponderDown fires when scrapes fail
    interval: 1m
    input_series: [{series: 'up{job="evidence-respond"}', values: 1x5 0x30}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceResponderDown",alertstate="firing"}', eval_time: 5m}
      - expr: 'count(ALERTS{alertname="EvidenceResponderDown",alertstate="firing"})'
        eval_time: 25m
        exp_samples: [{labels: '{}', value: 1}]

  - name: EvidenceTablesBehind fires for an overdue round
    interval: 1m
    input_series: [{series: 'evidence_export_delay_seconds{part="events"}', values: 0x5 901x30}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceTablesBehind",alertstate="firing"}', eval_time: 10m}
      - expr: 'count(ALERTS{alertname="EvidenceTablesBehind",alertstate="firing"})'
        eval_time: 30m
        exp_samples: [{labels: '{}', value: 1}]

  - name: EvidenceTablesBehind fires when its target disappears
    interval: 1m
    input_series: [{series: 'up{job="evidence-export"}', values: 1x5}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceTablesBehind",alertstate="firing"}', eval_time: 10m}
      - expr: 'count(ALERTS{alertname="EvidenceTablesBehind",alertstate="firing"})'
        eval_time: 30m
        exp_samples: [{labels: '{}', value: 1}]

  - name: EvidenceTablesBehind keeps quiet for a restart and a long round
    interval: 1m
    input_series: [{series: 'up{job="evidence-export"}', values: 1x5 0x3 1x30}, {series: 'evidence_export_delay_seconds{part="events"}', values: 900x40}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceTablesBehind",alertstate="firing"}', eval_time: 30m}

  - name: EvidenceTablesBehind keeps quiet in a deployment without an export
    interval: 1m
    input_series: [{series: 'up{job="evidence"}', values: 1x40}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceTablesBehind",alertstate="firing"}', eval_time: 30m}

  - name: EvidenceRollbackFailed fires once the fault has lasted
    interval: 1m
    input_series: [{series: 'evidence_responder_rollback_failure_timestamp_seconds{flag_key="route"}', values: _x20 1200x15}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceRollbackFailed",alertstate="firing"}', eval_time: 5m}
      - expr: 'count(ALERTS{alertname="EvidenceRollbackFailed",alertstate="firing"})'
        eval_time: 25m
        exp_samples: [{labels: '{}', value: 1}]

  - name: EvidenceNotificationsFailing fires once the fault has lasted
    interval: 1m
    input_series: [{series: 'evidence_responder_notification_failure_timestamp_seconds{channel="1"}', values: 0x20 1200x15}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceNotificationsFailing",alertstate="firing"}', eval_time: 5m}
      - expr: 'count(ALERTS{alertname="EvidenceNotificationsFailing",alertstate="firing"})'
        eval_time: 25m
        exp_samples: [{labels: '{}', value: 1}]

  - name: EvidenceUnapprovedTraffic fires once the problem has lasted
    interval: 1m
    input_series: [{series: 'evidence_responder_release_problem{flag_key="route",problem="unapproved"}', values: 0x5 1x10}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceUnapprovedTraffic",alertstate="firing"}', eval_time: 5m}
      - expr: 'count(ALERTS{alertname="EvidenceUnapprovedTraffic",alertstate="firing"})'
        eval_time: 8m
        exp_samples: [{labels: '{}', value: 1}]

  - name: EvidenceReleaseStuck fires once the problem has lasted
    interval: 1m
    input_series: [{series: 'evidence_responder_release_problem{flag_key="route",problem="overdue"}', values: 0x5 1x10}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceReleaseStuck",alertstate="firing"}', eval_time: 5m}
      - expr: 'count(ALERTS{alertname="EvidenceReleaseStuck",alertstate="firing"})'
        eval_time: 8m
        exp_samples: [{labels: '{}', value: 1}]

  - name: EvidenceFlagAccessFailing fires once the fault has lasted
    interval: 1m
    input_series: [{series: 'evidence_responder_flag_access{flag_key="route"}', values: 1x5 0x30}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceFlagAccessFailing",alertstate="firing"}', eval_time: 5m}
      - expr: 'count(ALERTS{alertname="EvidenceFlagAccessFailing",alertstate="firing"})'
        eval_time: 25m
        exp_samples: [{labels: '{}', value: 1}]

  - name: EvidenceReadoutsFailing fires once the fault has lasted
    interval: 1m
    input_series: [{series: 'evidence_responder_failing_readouts', values: 0x5 1x30}]
    promql_expr_test:
      - {expr: 'ALERTS{alertname="EvidenceReadoutsFailing",alertstate="firing"}', eval_time: 5m}
      - expr: 'count(ALERTS{alertname="EvidenceReadoutsFailing",alertstate="firing"})'
        eval_time: 25m
        exp_samples: [{labels: '{}', value: 1}]

  - name: EvidenceMetricWithoutValues fires
    interval: 1m
    input_series: [{series: 'evidence_valueless_fields{flag_key="f",event="done",field="solved",type="text",instance="a"}', values: 1x5}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceMetricWithoutValues",alertstate="firing"}'
        eval_time: 1m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceMetricWithoutValues",alertstate="firing",flag_key="f",event="done",field="solved",type="text",severity="page"}', value: 1}]
  - name: EvidenceMetricWithoutValues keeps quiet once the values are back
    interval: 1m
    input_series: [{series: 'evidence_valueless_fields{flag_key="f",event="done",field="solved",type="text",instance="a"}', values: 1 1 stale}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceMetricWithoutValues",alertstate="firing"}', eval_time: 4m}]

  - name: EvidenceTopicLosesEvents fires
    interval: 1m
    input_series: [{series: 'evidence_lossy_topic_settings{topic="outcomes",setting="cleanup.policy",level="error"}', values: 1x5}]
    promql_expr_test:
      - expr: 'ALERTS{alertname="EvidenceTopicLosesEvents",alertstate="firing"}'
        eval_time: 1m
        exp_samples: [{labels: 'ALERTS{alertname="EvidenceTopicLosesEvents",alertstate="firing",topic="outcomes",setting="cleanup.policy",severity="page"}', value: 1}]
  - name: EvidenceTopicLosesEvents keeps quiet for a setting that only may lose events
    interval: 1m
    input_series: [{series: 'evidence_lossy_topic_settings{topic="outcomes",setting="retention.bytes",level="note"}', values: 1x5}]
    promql_expr_test: [{expr: 'ALERTS{alertname="EvidenceTopicLosesEvents",alertstate="firing"}', eval_time: 4m}]

  - name: EvidenceUnguarded goes on while the responder restarts
    interval: 1m
    input_series: [{series: 'evidence_responder_late_links{link="worker"}', values: 1x3 stale 1x3}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="EvidenceUnguarded",alertstate="firing"})', eval_time: 4m, exp_samples: [{labels: '{}', value: 1}]}
