# Makes one page of each need for a person. Add your pager and your ticket queue to the receivers at the end.
# To use an Alertmanager that you already have, copy `routes` and `inhibit_rules`; they match only these alerts.

route:
  receiver: evidence-ticket
  routes:
    # An alert that joins an open page wakes nobody. So only the alerts of one part of the pipeline share a page.
    - receiver: evidence-page
      matchers: [alertname =~ "Evidence.*", severity = "page"]
      group_by: [alertname, flag_key, variation, segment]
      group_wait: 15s
      group_interval: 1m
      routes:
        - matchers:
            - alertname =~ "Evidence(WorkerDown|PartitionsUnowned|CheckpointOverdue|StorageFailing|DeadLettersBlocked|NotReady|Unguarded)"
            - link =~ "|worker|lake"
          group_by: [severity]
        - matchers: [alertname =~ "Evidence(RelayBehind|Unguarded)", link =~ "|relay"]
          group_by: [severity]
        - matchers: [alertname =~ "Evidence(ResponderDown|Unguarded)", link =~ "|responder"]
          group_by: [severity]
        - matchers: [alertname = "EvidenceRulesBehind"]
          group_by: [alertname]
        # The pages about one team's flags. Copy this route and its receiver for each team.
        - matchers: [owner = "example_team"]
          receiver: example-team-page
          routes:
            - &bad-deploy # one deploy may break the records of several flags
              matchers: [alertname =~ "Evidence(RecordsRefused|RecordsLate|ExposuresMissing)"]
              group_by: [alertname, owner]
        - *bad-deploy
    - receiver: evidence-ticket
      matchers: [alertname =~ "Evidence.*"]
      group_by: [alertname, flag_key]
      routes:
        - matchers: [owner = "example_team"]
          receiver: example-team-ticket
          routes: [*bad-deploy]
        - *bad-deploy

# A cause silences its effects.
inhibit_rules:
  - source_matchers: [alertname = "EvidenceWorkerDown"]
    target_matchers: [alertname = "EvidencePartitionsUnowned"]
  - source_matchers: [alertname = "EvidenceWorkerDown"]
    target_matchers: [alertname = "EvidenceUnguarded", link = "worker"]
  - source_matchers: [alertname = "EvidenceResponderDown"]
    target_matchers: [alertname = "EvidenceUnguarded", link = "responder"]
  - source_matchers: [alertname = "EvidenceRelayBehind"]
    target_matchers: [alertname = "EvidenceUnguarded", link = "relay"]
  - source_matchers: [alertname =~ "Evidence(StorageFailing|DeadLettersBlocked)"]
    target_matchers: [alertname =~ "Evidence(CheckpointOverdue|NotReady)"]
  - source_matchers: [alertname = "EvidenceUnguarded"]
    target_matchers: [alertname =~ "Evidence(RulesBehind|LagHigh|WatermarkHeld|AllTopicsSilent|TopicSilent)"]
  - source_matchers: [alertname = "EvidenceVariationSilent"]
    target_matchers: [alertname =~ "Evidence(AllTopicsSilent|TopicSilent)"]
  - source_matchers: [alertname = "EvidenceVariationSilent"]
    target_matchers: [alertname =~ "Evidence(TelemetryMissing|RecordsRefused)"]
    equal: [flag_key]
  - source_matchers: [alertname = "EvidenceAllTopicsSilent"]
    target_matchers: [alertname = "EvidenceTopicSilent"]
  - source_matchers: [alertname = "EvidenceRollbackSignal", segment = ""]
    target_matchers: [alertname =~ "Evidence(ExcludedUsersFailing|TelemetryMissing|ModelUnusual)"]
    equal: [flag_key, variation]

receivers:
  - name: evidence-page
    # pagerduty_configs:
    #   - routing_key: YOUR_INTEGRATION_KEY
  - name: evidence-ticket
    # slack_configs:
    #   - {api_url: YOUR_WEBHOOK_URL, send_resolved: true}
  - name: example-team-page
  - name: example-team-ticket
