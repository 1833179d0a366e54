# An optional Dask cluster for the readouts of large flags; see docs/large-flags.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: evidence-dask-scheduler
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: evidence
      app.kubernetes.io/component: dask-scheduler
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false # the scheduler reads no lake
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: scheduler
          image: evidence-pipeline
          command: [dask]
          args: [scheduler, --port, "8786", --no-dashboard]
          ports:
            - {name: dask, containerPort: 8786}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 200m, memory: 256Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: scratch, mountPath: /tmp}
      volumes:
        - name: scratch
          emptyDir: {sizeLimit: 100Mi}
---
apiVersion: v1
kind: Service
metadata:
  name: evidence-dask
spec:
  selector:
    app.kubernetes.io/name: evidence
    app.kubernetes.io/component: dask-scheduler
  ports:
    - {name: dask, port: 8786, targetPort: dask}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: evidence-dask-worker
spec:
  replicas: 4 # a readout has about one task per partition at a time
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: evidence
      app.kubernetes.io/component: dask-worker
  template:
    metadata:
      labels: *labels
    spec:
      serviceAccountName: evidence # an account that can only list and read the bucket is enough
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: evidence-pipeline
          command: [dask]
          args: [worker, "tcp://evidence-dask:8786", --nthreads, "1", --memory-limit, 2GiB, --no-dashboard]
          envFrom: # the credentials for the lake; tasks carry none
            - configMapRef: {name: evidence}
            - secretRef: {name: evidence, optional: true}
          env:
            - {name: EVIDENCE_READOUT_DISK_LIMIT, value: 5GiB} # the cache of the bucket takes up to 4Gi more
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: "1", memory: 2Gi, ephemeral-storage: 10Gi}
            limits: {memory: 2Gi}
          volumeMounts:
            - {name: scratch, mountPath: /tmp}
      volumes:
        - name: scratch
          emptyDir: {sizeLimit: 10Gi}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: evidence-dask # without TLS, Dask runs the code of anyone who can connect
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [evidence]}
      - {key: app.kubernetes.io/component, operator: In, values: [dask-scheduler, dask-worker]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: evidence}
