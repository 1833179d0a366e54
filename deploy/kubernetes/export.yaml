apiVersion: apps/v1
kind: Deployment
metadata:
  name: evidence-export
spec:
  replicas: 1 # a second replica, as in a rolling update, repeats the work but doubles no row
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: evidence
      app.kubernetes.io/component: export
  template:
    metadata:
      labels: *labels
    spec:
      serviceAccountName: evidence
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: export
          image: evidence-pipeline
          args: [export, tables, --to, $(TABLES_URL), --format, delta, --every, 5m] # see docs/exporting.md
          envFrom:
            - configMapRef: {name: evidence}
            - secretRef: {name: evidence, optional: true}
          env:
            - name: EVIDENCE_WEB_HOST
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: EVIDENCE_LOG_FORMAT, value: json}
            # The cache of the bucket takes up to 4Gi more, and the hashes of four days 2Gi per 100 events per second.
            - {name: EVIDENCE_READOUT_DISK_LIMIT, value: 4GiB}
          ports:
            - {name: web, containerPort: 6063}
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
            requests: {cpu: 300m, memory: 1Gi, ephemeral-storage: 10Gi}
            limits: {memory: 3Gi}
          volumeMounts:
            - {name: scratch, mountPath: /tmp}
      volumes:
        - name: scratch
          emptyDir: {sizeLimit: 10Gi}
