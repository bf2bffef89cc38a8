# Three nodes in Kubernetes. Replace the image with yours (see Dockerfile), then:
# quorate secret new cluster.key
# kubectl create secret generic quorate --from-file=cluster.key
# kubectl apply -f kubernetes.yaml
# Clients in the same namespace connect to quorate://quorate-0.quorate:7400,quorate-1.quorate:7400,quorate-2.quorate:7400
apiVersion: v1
kind: Service
metadata:
  name: quorate
spec:
  clusterIP: None
  # The nodes have to find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    app: quorate
  ports:
    - name: quorate
      port: 7400
---
# Keeps a majority running while machines are drained.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: quorate
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
spec:
  serviceName: quorate
  replicas: 3
  # Start all pods at once. By default the second waits until the first is ready, which needs a majority.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: quorate
  template:
    metadata:
      labels:
        app: quorate
    spec:
      # Two nodes on one machine would fail together. Remove this rule to try the file on fewer than three machines.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: quorate
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        # The group that owns the volume and the secret.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: quorate
          image: example.org/quorate:0.8.0
          command: [quorate, serve]
          env:
            - name: QUORATE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: QUORATE_MEMBERS
              value: quorate-0=quorate-0.quorate:7400,quorate-1=quorate-1.quorate:7400,quorate-2=quorate-2.quorate:7400
            - name: QUORATE_LISTEN
              value: 0.0.0.0:7400
            - name: QUORATE_SECRET
              value: /secret/cluster.key
            - name: QUORATE_DATA_DIR
              value: /data/quorate
            - name: QUORATE_HTTP
              value: 0.0.0.0:7480
          ports:
            - containerPort: 7400
            - containerPort: 7480
          livenessProbe:
            httpGet:
              path: /live
              port: 7480
          # Without a majority no pod is ready. Never use /ready as a liveness probe.
          readinessProbe:
            httpGet:
              path: /ready
              port: 7480
            timeoutSeconds: 2
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /data
            - name: secret
              mountPath: /secret
              readOnly: true
      volumes:
        - name: secret
          secret:
            secretName: quorate
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
