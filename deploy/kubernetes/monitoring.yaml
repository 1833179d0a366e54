apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: evidence
  labels:
    release: kube-prometheus-stack # Prometheus selects monitors by the name of its Helm release
spec:
  jobLabel: app.kubernetes.io/name # the alerts look for the job "evidence"
  selector:
    matchLabels:
      app.kubernetes.io/name: evidence
      app.kubernetes.io/component: worker
  podMetricsEndpoints:
    - port: web
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: evidence-respond
  labels:
    release: kube-prometheus-stack
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: evidence
      app.kubernetes.io/component: respond
  podMetricsEndpoints:
    - port: web
      relabelings:
        - {targetLabel: job, replacement: evidence-respond}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: evidence-export
  labels:
    release: kube-prometheus-stack
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: evidence
      app.kubernetes.io/component: export
  podMetricsEndpoints:
    - port: web
      relabelings:
        - {targetLabel: job, replacement: evidence-export}
