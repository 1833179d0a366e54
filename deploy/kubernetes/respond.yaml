apiVersion: apps/v1
kind: Deployment
metadata:
  name: evidence-respond
spec:
  replicas: 1 # several replicas may run; see docs/rolling-back.md#guarantees
  strategy: {type: Recreate}
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: evidence
      app.kubernetes.io/component: respond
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
        - name: respond
          image: evidence-pipeline
          args: [respond] # add --apply to change flags; see docs/rolling-back.md
          envFrom:
            - configMapRef: {name: evidence}
            - secretRef: {name: evidence, optional: true}
            - secretRef: {name: evidence-respond, optional: true} # FLAGS_*, APPRISE_URLS and PAGES_URL
          env:
            - name: EVIDENCE_WEB_HOST
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # GKE Autopilot allows a pod 10Gi. Elsewhere, 8GiB speeds up a readout of four weeks at 200 events per second.
            # The cache of the bucket takes up to 4Gi more.
            - {name: EVIDENCE_READOUT_DISK_LIMIT, value: 5GiB}
          ports:
            - {name: web, containerPort: 6064}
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
            requests: {cpu: 200m, memory: 512Mi, ephemeral-storage: 10Gi}
            limits: {memory: 3Gi} # with less, a readout uses fewer threads; 512Mi without readouts
          volumeMounts:
            - {name: flags, mountPath: /flags}
            - {name: scratch, mountPath: /tmp}
      volumes:
        - name: flags
          configMap: {name: evidence-flags}
        - name: scratch
          emptyDir: {sizeLimit: 10Gi}
