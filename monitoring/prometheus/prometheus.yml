# Scrapes every worker of docker-compose.yml. In other deployments, replace `dns_sd_configs` with your own targets. Keep the
# job names, because the alert rules and the dashboard use them.

global:
  scrape_interval: 15s
  evaluation_interval: 15s
  external_labels:
    evidence_url: http://localhost:8080 # where on-call reaches `evidence serve`; alerts link to it

rule_files:
  - alerts.yml

alerting:
  alertmanagers:
    - dns_sd_configs:
        - names: [alertmanager]
          type: A
          port: 9093

scrape_configs:
  - job_name: evidence
    dns_sd_configs:
      - names: [worker]
        type: A
        port: 6066
  - job_name: evidence-relay
    dns_sd_configs:
      - names: [relay]
        type: A
        port: 6065
  - job_name: evidence-respond
    dns_sd_configs:
      - names: [respond]
        type: A
        port: 6064
  - job_name: evidence-export
    dns_sd_configs:
      - names: [export]
        type: A
        port: 6063
