# The pipeline with a lake in a bucket. docs/deploying.md#kubernetes says what to set here, and how to apply it.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - worker.yaml
  - respond.yaml
  - export.yaml # keeps the analysts' tables in TABLES_URL
  # - relay.yaml # reads existing topics; needs the ConfigMap evidence-sources
  # - dask.yaml # computes large readouts; also set EVIDENCE_DASK_SCHEDULER below
  - serve.yaml # needs the secret evidence-serve
  - scaling.yaml # needs KEDA
  - monitoring.yaml # needs the Prometheus operator
configMapGenerator:
  - name: evidence
    literals:
      - EVIDENCE_BOOTSTRAP_SERVERS=kafka:9092
      - EVIDENCE_LAKE=s3://evidence/lake
      - TABLES_URL=s3://evidence/analytics
      # - EVIDENCE_DASK_SCHEDULER=tcp://evidence-dask:8786
      - AWS_REGION=us-east-1
images:
  - name: evidence-pipeline
    newName: registry.example.com/evidence-pipeline
    newTag: VERSION # the tag that you gave the image
