# A broker, a worker, a responder to rollback signals, readouts at localhost:8080, and tables in ./analytics. `--profile traffic`
# adds a running A/B test; `--profile monitoring` adds Prometheus at localhost:9090 and Grafana at localhost:3000 (no login to look).
#
#   docker compose up --build --detach
#   docker compose --profile traffic up --build --detach
#   docker compose --profile traffic --profile monitoring up --build --detach
#   docker compose --profile relay up --build --detach    # reads the topics of examples/compose/sources
#   EVIDENCE_DASK_SCHEDULER=tcp://dask-scheduler:8786 docker compose --profile dask up --build --detach
#   docker compose run --rm worker query "SELECT * FROM facts_by_variation"
#   duckdb -c "SELECT model, count(*), sum(cost) FROM 'analytics/model_calls/**/*.parquet' GROUP BY model"
#
# The tables belong to one lake, so after `docker compose down --volumes`, also run: rm -r analytics/*
#
# Producers on this host reach the broker at localhost:9092. `--scale worker=3` runs three workers on one lake.

name: evidence

x-evidence: &evidence
  image: evidence-pipeline
  pull_policy: never  # `topics` builds it; several services that build one tag race each other
  init: true
  volumes:
    - lake:/lake
    - ./examples/compose:/flags:ro

x-environment: &environment
  EVIDENCE_BOOTSTRAP_SERVERS: kafka:19092
  EVIDENCE_LAKE: /lake
  EVIDENCE_FLAGS: /flags
  EVIDENCE_DASK_SCHEDULER: ${EVIDENCE_DASK_SCHEDULER:-}

services:
  kafka:
    image: apache/kafka:4.4.0
    environment:
      CLUSTER_ID: ZXZpZGVuY2UtY29tcG9zZQ
      KAFKA_NODE_ID: "1"
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@localhost:9093
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_INTER_BROKER_LISTENER_NAME: INSIDE
      KAFKA_LISTENERS: INSIDE://:19092,HOST://:9092,CONTROLLER://localhost:9093
      KAFKA_ADVERTISED_LISTENERS: INSIDE://kafka:19092,HOST://localhost:9092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: INSIDE:PLAINTEXT,HOST:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_LOG_DIRS: /var/lib/kafka/data
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: "1"
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: "1"
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: "1"
      KAFKA_SHARE_COORDINATOR_STATE_TOPIC_REPLICATION_FACTOR: "1"
      KAFKA_SHARE_COORDINATOR_STATE_TOPIC_MIN_ISR: "1"
    ports:
      - host_ip: 127.0.0.1
        published: "9092"
        target: 9092
    volumes:
      - kafka:/var/lib/kafka/data
    restart: unless-stopped
    healthcheck:
      test: [CMD, /opt/kafka/bin/kafka-broker-api-versions.sh, --bootstrap-server, "localhost:9092"]
      interval: 5s
      timeout: 10s
      retries: 24
      start_period: 10s

  topics:
    <<: *evidence
    build: .
    pull_policy: build
    command: [topics, create, --partitions, "12", --replication, "1"]
    environment:
      <<: *environment
    restart: on-failure
    depends_on:
      kafka:
        condition: service_healthy

  worker:
    <<: *evidence
    command: [worker]
    hostname: worker  # a container's name for its own address in the network of this file
    environment:
      <<: *environment
      EVIDENCE_WEB_HOST: worker
      EVIDENCE_LOG_FORMAT: json
    ports:
      - host_ip: 127.0.0.1
        published: 6066-6069  # one each for up to four workers
        target: 6066
    restart: unless-stopped
    stop_grace_period: 90s
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - import urllib.request as web; web.urlopen("http://worker:6066/readyz", timeout=5)
      interval: 10s
      timeout: 10s
      retries: 6
      start_period: 60s
    depends_on:
      kafka:
        condition: service_healthy
      topics:
        condition: service_completed_successfully

  readouts:
    <<: *evidence
    command: [serve, --host, readouts, --port, "8080", --no-login]  # the port is published only on loopback
    hostname: readouts
    environment:
      <<: *environment
      EVIDENCE_SERVE_HOSTS: localhost,${EVIDENCE_SERVE_HOSTS:-}  # add the name of a proxy
    ports:
      - host_ip: 127.0.0.1
        published: "8080"
        target: 8080
    restart: unless-stopped
    depends_on:
      worker:
        condition: service_started

  respond:
    <<: *evidence
    command: [respond]  # add --apply to change flags; see docs/rolling-back.md
    hostname: respond
    environment:
      <<: *environment
      EVIDENCE_WEB_HOST: respond
      APPRISE_URLS: ${APPRISE_URLS:-}
      PAGES_URL: ${PAGES_URL:-}
      FLAGS_SERVICE: ${FLAGS_SERVICE:-}
      FLAGS_URL: ${FLAGS_URL:-}
      FLAGS_TOKEN: ${FLAGS_TOKEN:-}
      FLAGS_PROJECT: ${FLAGS_PROJECT:-}
      FLAGS_ENVIRONMENT: ${FLAGS_ENVIRONMENT:-}
      FLAGS_PROJECT_ENVIRONMENTS: ${FLAGS_PROJECT_ENVIRONMENTS:-}
    restart: unless-stopped
    depends_on:
      topics:
        condition: service_completed_successfully

  analytics:  # lets the export write to the folder, and keeps your group's access to all its files
    <<: *evidence
    user: root
    entrypoint: [sh, -c, "chown evidence /analytics && chmod 2775 /analytics"]
    volumes:
      - ./analytics:/analytics
    restart: on-failure
    depends_on:
      topics:
        condition: service_completed_successfully

  export:
    <<: *evidence
    entrypoint: [sh, -c, 'umask 002 && exec evidence "$$@"', sh]
    command: [export, tables, --to, /analytics, --every, 1m]
    hostname: export
    environment:
      <<: *environment
      EVIDENCE_WEB_HOST: export
    volumes:
      - lake:/lake
      - ./analytics:/analytics
    restart: unless-stopped
    depends_on:
      analytics:
        condition: service_completed_successfully
      worker:
        condition: service_started

  relay:
    <<: *evidence
    profiles: [relay]
    command: [relay]
    hostname: relay
    environment:
      <<: *environment
      EVIDENCE_SOURCES: /sources
      EVIDENCE_WEB_HOST: relay
      EVIDENCE_SCHEMA_REGISTRY_URL: ${EVIDENCE_SCHEMA_REGISTRY_URL:-}
    volumes:
      - ./examples/compose/sources:/sources:ro
    restart: unless-stopped
    depends_on:
      topics:
        condition: service_completed_successfully

  traffic:
    <<: *evidence
    profiles: [traffic]
    command: [traffic, --rate, "50", --since, 20m]  # with some history, so that metrics have values at once
    environment:
      <<: *environment
    restart: unless-stopped
    depends_on:
      kafka:
        condition: service_healthy
      topics:
        condition: service_completed_successfully

  dask-scheduler:  # publishes no port, because Dask runs the code of anyone who can connect
    <<: *evidence
    profiles: [dask]
    entrypoint: [dask]
    command: [scheduler, --port, "8786", --no-dashboard]
    restart: unless-stopped
    depends_on:
      topics:
        condition: service_completed_successfully

  dask-worker:  # computes readouts; see docs/large-flags.md
    <<: *evidence
    profiles: [dask]
    entrypoint: [dask]
    command: [worker, "tcp://dask-scheduler:8786", --nthreads, "1", --memory-limit, 2GiB, --no-dashboard]
    volumes:
      - lake:/lake:ro
    deploy:
      replicas: 2
    restart: unless-stopped
    depends_on:
      dask-scheduler:
        condition: service_started

  prometheus:
    image: prom/prometheus:v3.17.0
    profiles: [monitoring]
    ports:
      - host_ip: 127.0.0.1
        published: "9090"
        target: 9090
    volumes:
      - ./monitoring/prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
    restart: unless-stopped

  alertmanager:
    image: prom/alertmanager:v0.35.1
    profiles: [monitoring]
    ports:
      - host_ip: 127.0.0.1
        published: "9093"
        target: 9093
    volumes:
      - ./monitoring/alertmanager:/etc/alertmanager:ro
    restart: unless-stopped

  grafana:
    image: grafana/grafana:13.2.3
    profiles: [monitoring]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/evidence.json
    ports:
      - host_ip: 127.0.0.1
        published: "3000"
        target: 3000
    volumes:
      - ./monitoring/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./monitoring/grafana/dashboards:/var/lib/grafana/dashboards:ro
    restart: unless-stopped
    depends_on:
      prometheus:
        condition: service_started

volumes:
  kafka:
  lake:
  prometheus:
