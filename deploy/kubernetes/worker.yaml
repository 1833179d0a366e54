apiVersion: v1
kind: ServiceAccount
metadata:
  name: evidence # give this account access to the bucket, for example with the annotation eks.amazonaws.com/role-arn
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: evidence-worker
spec:
  # replicas: set the number of workers here if you do not use KEDA (scaling.yaml)
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1} # an extra worker might get no partition, and never become ready
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: evidence
      app.kubernetes.io/component: worker
  template:
    metadata:
      labels: *labels
    spec:
      serviceAccountName: evidence
      enableServiceLinks: false # a Service named "evidence" would set EVIDENCE_PORT, which is an unknown setting
      terminationGracePeriodSeconds: 90 # for the last checkpoint
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: topics # creates missing topics, and does not change existing topics
          image: evidence-pipeline
          args: [topics, create]
          envFrom: &settings
            - configMapRef: {name: evidence}
            - secretRef: {name: evidence, optional: true}
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: flags, mountPath: /flags}
      containers:
        - name: worker
          image: evidence-pipeline
          args: [worker]
          envFrom: *settings
          env:
            - name: EVIDENCE_WEB_HOST
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: EVIDENCE_LOG_FORMAT, value: json}
          ports:
            - {name: web, containerPort: 6066}
          startupProbe: # a worker exits if it finds no broker
            httpGet: {path: /livez, port: web}
            failureThreshold: 30
          livenessProbe:
            httpGet: {path: /livez, port: web}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: web}
          securityContext: *restricted
          resources: # a worker uses one core, and up to 1.4 GB in a backlog with segment rules
            requests: {cpu: "1", memory: 3Gi, ephemeral-storage: 8Gi}
            limits: {memory: 3Gi}
          volumeMounts:
            - {name: flags, mountPath: /flags}
            - {name: scratch, mountPath: /tmp}
      volumes:
        - name: flags
          configMap: {name: evidence-flags}
        - name: scratch # caches files of the bucket: at most 4 GiB, plus the files in use
          emptyDir: {sizeLimit: 8Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: evidence-worker
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow # eviction loses nothing, because another worker reads the records again
  selector:
    matchLabels:
      app.kubernetes.io/name: evidence
      app.kubernetes.io/component: worker
