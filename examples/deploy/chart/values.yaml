# The only value that you must set. Build the image from ../Dockerfile.
image: ""
imagePullSecrets: []
# Always, IfNotPresent or Never. By default Kubernetes chooses by the tag.
imagePullPolicy: ""

# The address on which pods listen. Write "[::]" if they have IPv6 addresses.
listen: 0.0.0.0

# A Secret of yours with the key `cluster.key`. By default the chart makes one, which outlives the release.
# `helm template` and Argo CD require this value, because they cannot see whether a secret exists.
existingSecret: ""

# Helm refuses an upgrade while a node is not ready. The revision with this number goes ahead anyway.
forceRevision: 0

nodes:
  # Without nodes, workers and the console use PostgreSQL alone.
  enabled: true
  replicas: 3
  # How many nodes it takes to form the cluster, and the fewest voters that it keeps.
  size: 3
  # Set this after the installation, to the id from `quorate status`.
  # With it, empty nodes never form another cluster. A restore prints a new one.
  cluster: ""
  # Two nodes on one machine fail together. Turn this off if you have fewer machines than replicas.
  onePerMachine: true
  # What the voters are spread over: `machine`, or `zone` for the pod's label topology.kubernetes.io/zone, which
  # Kubernetes sets since 1.35. `auto` means `zone` if Kubernetes is that new and onePerMachine is on.
  zone: auto
  storage: 10Gi
  storageClass: ""
  # Pods share processors and disks, so elections wait longer than by default. A killed leader is replaced at once.
  command:
    - quorate
    - serve
    - --log-format=json
    - --raft=heartbeat_ms=100
    - --raft=election_timeout_min_ms=1000
    - --raft=election_timeout_max_ms=2000
  # The store may grow to about three tenths of the memory limit.
  # Set no CPU limit, because a throttled node misses heartbeats.
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 1Gi}
  env: []
  # Further fields of the pod's spec, such as nodeSelector, tolerations or priorityClassName.
  pod: {}
  podLabels: {}
  podAnnotations: {}

postgres:
  # A Secret whose key `url` has the URL of your database. Beside nodes, the database keeps only the app's state.
  secret: ""

workers:
  # MODULE:APP, such as auction:app. Without it there are no workers.
  app: ""
  # The name in q.App(...), to which the workers' grant is limited. By default MODULE.
  name: ""
  # The name of the Deployment. By default RELEASE-workers, unless the release has one that is named after the app.
  deployment: ""
  # A Secret with a grant in the key NAME.key. By default an init container derives the grant from the cluster's secret.
  grantSecret: ""
  replicas: 3
  # Seconds of silence after which a worker loses its keys.
  ttl: 10
  stopSeconds: 30
  # Stop all workers before the new ones start. Set this for one upgrade if the changelog says that workers stop once.
  stopAll: false
  # Further options of `quorate app run`.
  args: []
  # The root is read-only. These folders are writable, and last as long as the pod.
  scratch: [/tmp, /data]
  resources:
    requests: {cpu: 250m, memory: 256Mi}
  env: []
  pod: {}
  podLabels: {}
  podAnnotations: {}

console:
  enabled: false
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  pod: {}
  podLabels: {}
  podAnnotations: {}

backup:
  # A cron schedule, such as "0 3 * * *". Without it there are no backups.
  schedule: ""
  # Your PersistentVolumeClaim for the files. It should not fail together with the nodes' volumes.
  claim: ""
  # How many files to keep.
  keep: 14
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  pod: {}
  podLabels: {}
  podAnnotations: {}

# A file in backup.claim. While this is set, nothing runs but a Job that restores the file into the first node's volume.
restore: ""

# PodMonitors and the rules of alerts.yaml, for the Prometheus Operator.
alerts:
  enabled: false
  # The labels by which your Prometheus selects them.
  labels: {}
