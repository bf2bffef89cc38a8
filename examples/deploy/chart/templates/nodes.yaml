{{- define "quorate.nodePod" -}}
{{ include "quorate.pod" . }}
# A node hands its vote on within 10 seconds. A worker in the same process takes up to 30 before that.
terminationGracePeriodSeconds: 45
{{- if .Values.nodes.onePerMachine }}
# Two nodes on one machine would fail together.
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {app: {{ .Release.Name }}}
{{- else }}
{{ include "quorate.spread" .Release.Name }}
{{- end }}
{{- end }}

{{- if and .Values.nodes.enabled (not .Values.restore) }}
{{- $name := .Release.Name }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
spec:
  clusterIP: None
  # The nodes have to find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app: {{ $name }}}
  ports:
    - {name: quorate, port: 7400}
---
{{ include "quorate.budget" $name }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.nodes.replicas }}
  # Start all pods at once. By default the second waits until the first is ready, which needs a majority.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}}
    spec:
      {{- include "quorate.merge" (list (include "quorate.nodePod" .) .Values.nodes.pod) | nindent 6 }}
      containers:
        - name: quorate
          {{- include "quorate.container" . | nindent 10 }}
          command: {{- toYaml .Values.nodes.command | nindent 12 }}
          env:
            - name: QUORATE_PEERS
              value: {{ $name }}:7400
            - name: QUORATE_SIZE
              value: {{ quote .Values.nodes.size }}
            {{- with .Values.nodes.cluster }}
            - name: QUORATE_CLUSTER
              value: {{ quote . }}
            {{- end }}
            - name: QUORATE_LISTEN
              value: "{{ .Values.listen }}:7400"
            - name: QUORATE_HTTP
              value: "{{ .Values.listen }}:7480"
            - name: QUORATE_SECRET
              value: /secret/cluster.key
            - name: QUORATE_DATA_DIR
              value: /data/quorate
            # For commands such as `kubectl exec {{ $name }}-0 -- quorate status`.
            - name: QUORATE_URL
              value: {{ include "quorate.url" . }}
            {{- with .Values.nodes.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: quorate, containerPort: 7400}
            - {name: http, containerPort: 7480}
          {{- include "quorate.probes" . | nindent 10 }}
          resources: {{- toYaml .Values.nodes.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: cluster-secret, mountPath: /secret, readOnly: true}
      volumes:
        {{- include "quorate.secretVolume" . | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- include "quorate.claim" . | nindent 8 }}
{{- end }}
