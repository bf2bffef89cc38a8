# Workers of examples/auction, for the nodes of kubernetes.yaml. Replace the image with yours (see Dockerfile), then:
# quorate secret grant auction --secret cluster.key --write .quorate/app/auction/ -o auction.key
# kubectl create secret generic auction --from-file=auction.key
# kubectl apply -f kubernetes-workers.yaml
# Workers need no Service: callers find their addresses in the cluster.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: auction
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: auction
---
# Only workers, and pods with the label calls-auction, may connect to the workers' ports.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: auction
spec:
  podSelector:
    matchLabels:
      app: auction
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app: auction
        - podSelector:
            matchLabels:
              calls-auction: "true"
      ports:
        - port: calls
    - ports:
        - port: http  # probes and metrics
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: auction
spec:
  replicas: 3
  # An old worker stops only after its replacement has joined.
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      app: auction
  template:
    metadata:
      labels:
        app: auction
    spec:
      # On SIGTERM a worker takes up to 30 seconds to hand over its keys. It needs no preStop hook.
      terminationGracePeriodSeconds: 45
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: auction
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: worker
          image: example.org/quorate:0.8.0
          command: [quorate, app, run, "auction:app"]
          args:
            - --listen=0.0.0.0:7500
            - --advertise=$(POD_IP)
            - --http=0.0.0.0:7480  # "--http=[::]:7480" if pods have IPv6 addresses
            - --log-format=json
          env:
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: QUORATE_URL
              value: quorate://quorate-0.quorate:7400,quorate-1.quorate:7400,quorate-2.quorate:7400
            - name: QUORATE_SECRET
              value: /secret/auction.key
          ports:
            - name: calls
              containerPort: 7500
            - name: http
              containerPort: 7480
          # The port opens after the app has been imported.
          startupProbe:
            httpGet:
              path: /live
              port: 7480
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          # /live waits up to 3 seconds for the event loop.
          livenessProbe:
            httpGet:
              path: /live
              port: 7480
            timeoutSeconds: 5
          readinessProbe:
            httpGet:
              path: /ready
              port: 7480
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 250m
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: secret
              mountPath: /secret
              readOnly: true
      volumes:
        - name: secret
          secret:
            secretName: auction
            defaultMode: 0440
