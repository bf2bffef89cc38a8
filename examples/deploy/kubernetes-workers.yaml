# Generated from the chart by tools/render_manifests.py. Replace the image with yours (see Dockerfile).
# Workers of examples/auction, for the nodes of kubernetes.yaml.
#   quorate secret grant auction --secret cluster.key --write .quorate/app/auction/ -o auction.key
#   kubectl create secret generic auction --from-file=auction.key
#   kubectl apply -f kubernetes-workers.yaml
# Before you apply this over the manifest of another release, read docs/guide/upgrading.md.
---
# Only workers, and pods with the label calls-auction, may connect to the workers' ports.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "auction"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "quorate"
    app.kubernetes.io/component: worker
spec:
  podSelector:
    matchLabels:
      app: "auction"
      app.kubernetes.io/name: quorate
      app.kubernetes.io/instance: "quorate"
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app: "auction"
              app.kubernetes.io/name: quorate
              app.kubernetes.io/instance: "quorate"
        - podSelector:
            matchLabels: {calls-auction: "true"}
      ports:
        - port: calls
    - ports:
        - port: http  # probes and metrics
---
# A drain takes one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "auction"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "quorate"
    app.kubernetes.io/component: worker
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: "auction"
      app.kubernetes.io/name: quorate
      app.kubernetes.io/instance: "quorate"
---
# Workers need no Service: callers find their addresses in the store.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: "auction"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "quorate"
    app.kubernetes.io/component: worker
spec:
  replicas: 3
  # An old worker stops only after its replacement has joined.
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {app: "auction"}
  template:
    metadata:
      labels:
        app: "auction"
        app.kubernetes.io/name: quorate
        app.kubernetes.io/instance: "quorate"
        app.kubernetes.io/component: worker
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # On SIGTERM a worker hands over its keys. It needs no preStop hook.
      terminationGracePeriodSeconds: 45
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: "auction"
              app.kubernetes.io/name: quorate
              app.kubernetes.io/instance: "quorate"
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app: "auction"
                    app.kubernetes.io/name: quorate
                    app.kubernetes.io/instance: "quorate"
      containers:
        - name: worker
          image: "example.org/quorate:0.11.0"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command: [quorate, app, run, "auction:app"]
          args:
            - --listen=0.0.0.0:7500
            - --advertise=$(POD_IP)
            - --http=0.0.0.0:7480
            - --wait=inf
            - --ttl=10
            - --stop-seconds=30
            - --log-format=json
          env:
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: QUORATE_URL
              value: quorate://quorate:7400
            - name: QUORATE_SECRET
              value: /grant/key
          ports:
            - {name: calls, containerPort: 7500}
            - {name: http, containerPort: 7480}
          # Without a majority no pod is ready, so a probe that restarts a pod must ask /live.
          startupProbe:
            httpGet: {path: /live, port: 7480}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 300
          # A restart does not help a pod on a busy machine, so it takes a minute of silence.
          livenessProbe:
            httpGet: {path: /live, port: 7480}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: 7480}
            periodSeconds: 3
            timeoutSeconds: 10
          resources:
            requests:
              cpu: 250m
              memory: 256Mi
          volumeMounts:
            - {name: grant, mountPath: /grant, readOnly: true}
            - {name: scratch-0, mountPath: "/tmp"}
            - {name: scratch-1, mountPath: "/data"}
      volumes:
        - name: grant
          secret:
            secretName: "auction"
            defaultMode: 0440
            items: [{key: auction.key, path: key}]
        - {name: scratch-0, emptyDir: {}}
        - {name: scratch-1, emptyDir: {}}
