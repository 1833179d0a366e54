# Scrapes every worker of docker-compose.yml. Elsewhere, put your own workers in the place of `dns_sd_configs`, and keep the
# job's name: the rules and the dashboard ask for it.

global:
  scrape_interval: 15s
  evaluation_interval: 15s
  external_labels:
    evidence_url: http://localhost:8080 # where on-call reaches `evidence serve`; alerts link to it

rule_files:
  - alerts.yml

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
