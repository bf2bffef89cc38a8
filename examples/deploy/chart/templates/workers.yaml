{{- define "quorate.workerPod" -}}
{{ include "quorate.pod" . }}
# On SIGTERM a worker hands over its keys. It needs no preStop hook.
terminationGracePeriodSeconds: {{ add .Values.workers.stopSeconds 15 }}
{{ include "quorate.spread" (list . (include "quorate.workersName" .) false) }}
{{- end }}

{{- if and .Values.workers.app (not .Values.restore) }}
{{- $workers := .Values.workers }}
{{- $name := include "quorate.workersName" . }}
{{- $identity := include "quorate.workersIdentity" . }}
{{- $app := include "quorate.appName" . }}
{{- $derivesGrant := and .Values.nodes.enabled (not $workers.grantSecret) }}
{{- $selector := include "quorate.selector" (list . $name) }}
{{ include "quorate.budget" (list . $name "worker") }}
---
# Only workers, and pods with the label calls-{{ $identity }}, may connect to the workers' ports.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ quote $name }}
  labels: {{- include "quorate.labels" (list . "worker") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- $selector | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- $selector | nindent 14 }}
        - podSelector:
            matchLabels: {calls-{{ $identity }}: "true"}
      ports:
        - port: calls
        {{- $processes := join " " $workers.args | regexFind "--workers[= ][0-9]+" | regexFind "[0-9]+" | int }}
        {{- range untilStep 1 $processes 1 }}
        - port: {{ add 7500 . }}  # each further process takes the next port
        {{- end }}
    - ports:
        - port: http  # probes and metrics
---
# Workers need no Service: callers find their addresses in the store.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ quote $name }}
  labels: {{- include "quorate.labels" (list . "worker") | nindent 4 }}
spec:
  replicas: {{ $workers.replicas }}
  {{- if $workers.stopAll }}
  strategy: {type: Recreate}
  {{- else }}
  # An old worker stops only after its replacement has joined.
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  {{- end }}
  selector:
    matchLabels: {app: {{ quote $name }}}
  template:
    metadata: {{- include "quorate.podMetadata" (list . "worker" $name $workers) | nindent 6 }}
    spec:
      {{- include "quorate.merge" (list (include "quorate.workerPod" .) $workers.pod) | nindent 6 }}
      {{- if $derivesGrant }}
      {{- $right := printf "--write=.quorate/app/%s/" $app }}
      {{- include "quorate.deriveGrant" (dict "root" . "name" $identity "right" $right "resources" $workers.resources) | nindent 6 }}
      {{- end }}
      containers:
        - name: worker
          {{- include "quorate.container" . | nindent 10 }}
          command: [quorate, app, run, {{ quote $workers.app }}]
          args:
            - --listen=0.0.0.0:7500
            - --advertise=$(POD_IP)
            - --http={{ .Values.listen }}:7480
            - --wait=inf
            - --ttl={{ $workers.ttl }}
            - --stop-seconds={{ $workers.stopSeconds }}
            - --log-format=json
            {{- range $workers.args }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            {{- include "quorate.clientEnv" . | trim | nindent 12 }}
            {{- with $workers.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: calls, containerPort: 7500}
            - {name: http, containerPort: 7480}
          {{- include "quorate.probes" . | nindent 10 }}
          resources: {{- toYaml $workers.resources | nindent 12 }}
          volumeMounts:
            {{- if .Values.nodes.enabled }}
            - {name: grant, mountPath: /grant, readOnly: true}
            {{- end }}
            {{- range $number, $path := $workers.scratch }}
            - {name: scratch-{{ $number }}, mountPath: {{ quote $path }}}
            {{- end }}
      volumes:
        {{- if $derivesGrant }}
        {{- include "quorate.grantVolumes" . | nindent 8 }}
        {{- else if .Values.nodes.enabled }}
        - name: grant
          secret:
            secretName: {{ quote $workers.grantSecret }}
            defaultMode: 0440
            items: [{key: {{ $app }}.key, path: key}]
        {{- end }}
        {{- range $number, $path := $workers.scratch }}
        - {name: scratch-{{ $number }}, emptyDir: {}}
        {{- end }}
{{- end }}
