apiVersion: apps/v1
kind: Deployment
metadata:
  name: evidence-relay
spec:
  replicas: 1 # several replicas share the partitions of the source topics
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: evidence-relay # the job name in Prometheus
      app.kubernetes.io/component: relay
  template:
    metadata:
      labels: *labels
    spec:
      serviceAccountName: evidence
      enableServiceLinks: false
      terminationGracePeriodSeconds: 45
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: relay
          image: evidence-pipeline
          args: [relay]
          envFrom:
            - configMapRef: {name: evidence}
            - secretRef: {name: evidence, optional: true}
            - secretRef: {name: evidence-relay, optional: true} # EVIDENCE_SCHEMA_REGISTRY_*
          env:
            - name: EVIDENCE_WEB_HOST
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: EVIDENCE_LOG_FORMAT, value: json}
          ports:
            - {name: web, containerPort: 6065}
          startupProbe:
            httpGet: {path: /livez, port: web}
            failureThreshold: 30
          livenessProbe:
            httpGet: {path: /livez, port: web}
            timeoutSeconds: 10
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 250m, memory: 1Gi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: sources, mountPath: /sources}
      volumes:
        - name: sources
          configMap: {name: evidence-sources}
---
apiVersion: monitoring.coreos.com/v1 # remove this resource if there is no Prometheus operator
kind: PodMonitor
metadata:
  name: evidence-relay
  labels:
    release: kube-prometheus-stack # as in monitoring.yaml
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      app.kubernetes.io/name: evidence-relay
  podMetricsEndpoints:
    - port: web
