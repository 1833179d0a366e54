apiVersion: apps/v1
kind: Deployment
metadata:
  name: evidence-serve
spec:
  replicas: 1 # each replica computes the quick readouts itself, and reuses the responder's slow comparisons
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: evidence
      app.kubernetes.io/component: serve
  template:
    metadata:
      labels: *labels
    spec:
      serviceAccountName: evidence # an account that can only list and read the bucket is enough
      enableServiceLinks: false # service links would set EVIDENCE_SERVE_PORT, which is an unknown setting
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: serve
          image: evidence-pipeline
          args: [serve, --host, 0.0.0.0, --port, "8080", --require-password]
          envFrom:
            - configMapRef: {name: evidence}
            - secretRef: {name: evidence, optional: true}
          env:
            - name: EVIDENCE_SERVE_PASSWORD # the pod does not start without this secret
              valueFrom: {secretKeyRef: {name: evidence-serve, key: password}}
            - {name: EVIDENCE_LOG_FORMAT, value: json}
            # A full volume would evict the pod. The readouts share this limit, and the cache takes up to 4Gi more.
            - {name: EVIDENCE_READOUT_DISK_LIMIT, value: 5GiB}
          ports:
            - {name: http, containerPort: 8080}
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources: # two readouts can run at a time; if memory runs out, the larger is aborted
            requests: {cpu: 500m, memory: 2Gi, ephemeral-storage: 10Gi}
            limits: {memory: 5Gi}
          volumeMounts:
            - {name: scratch, mountPath: /tmp}
      volumes:
        - name: scratch
          emptyDir: {sizeLimit: 10Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: evidence-serve # put an Ingress with TLS in front: browsers send the password with each request
spec:
  selector:
    app.kubernetes.io/name: evidence
    app.kubernetes.io/component: serve
  ports:
    - {name: http, port: 80, targetPort: http}
