# Generated from the chart by tools/render_manifests.py. Replace the image with yours (see Dockerfile).
# Three nodes, which clients in the same namespace reach at quorate://quorate:7400.
#   quorate secret new cluster.key
#   kubectl create secret generic quorate --from-file=cluster.key
#   kubectl apply -f kubernetes.yaml
# When they are ready, uncomment QUORATE_CLUSTER below, with the id that `quorate status` shows in one of the
# pods, and apply the file again.
# Before you apply this over the manifest of another release, read docs/guide/upgrading.md.
---
# A drain takes one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "quorate"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "quorate"
    app.kubernetes.io/component: node
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: "quorate"
      app.kubernetes.io/name: quorate
      app.kubernetes.io/instance: "quorate"
---
apiVersion: v1
kind: Service
metadata:
  name: "quorate"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "quorate"
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  # The nodes have to find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    app: "quorate"
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "quorate"
  ports:
    - {name: quorate, port: 7400}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "quorate"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "quorate"
    app.kubernetes.io/component: node
spec:
  serviceName: "quorate"
  replicas: 3
  # Start all pods at once. By default the second waits until the first is ready, which needs a majority.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: "quorate"}
  template:
    metadata:
      labels:
        app: "quorate"
        app.kubernetes.io/name: quorate
        app.kubernetes.io/instance: "quorate"
        app.kubernetes.io/component: node
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # A node leaves the cluster within 10 seconds. A worker in the same process takes up to 30 before that.
      terminationGracePeriodSeconds: 45
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: "quorate"
              app.kubernetes.io/name: quorate
              app.kubernetes.io/instance: "quorate"
      affinity:
        podAntiAffinity:
          # Two nodes on one machine would fail together.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: "quorate"
                  app.kubernetes.io/name: quorate
                  app.kubernetes.io/instance: "quorate"
      containers:
        - name: quorate
          image: "example.org/quorate:0.11.0"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command:
            - quorate
            - serve
            - --log-format=json
            - --raft=heartbeat_ms=100
            - --raft=election_timeout_min_ms=1000
            - --raft=election_timeout_max_ms=2000
          env:
            - name: QUORATE_PEERS
              value: quorate:7400
            - name: QUORATE_SIZE
              value: "3"
            # With the cluster's id, nodes that have lost their volumes cannot form a second cluster.
            # - {name: QUORATE_CLUSTER, value: "ID"}
            # The cluster spreads its voters, so that it survives the loss of any one zone.
            - name: QUORATE_ZONE
              valueFrom:
                fieldRef: {fieldPath: "spec.nodeName"}
            - name: QUORATE_LISTEN
              value: "0.0.0.0:7400"
            - name: QUORATE_HTTP
              value: "0.0.0.0:7480"
            - name: QUORATE_SECRET
              value: /secret/cluster.key
            - name: QUORATE_DATA_DIR
              value: /data/quorate
            # For commands such as `kubectl exec quorate-0 -- quorate status`.
            - name: QUORATE_URL
              value: quorate://quorate:7400
          ports:
            - {name: quorate, containerPort: 7400}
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
            limits:
              memory: 1Gi
            requests:
              cpu: 500m
              memory: 1Gi
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: cluster-secret, mountPath: /secret, readOnly: true}
      volumes:
        - name: cluster-secret
          secret:
            secretName: "quorate"
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
