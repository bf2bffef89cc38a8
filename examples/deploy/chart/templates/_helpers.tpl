{{/* The fields of every pod's spec. With quorate.container, they meet the restricted Pod Security Standard. */}}
{{- define "quorate.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* Takes the chart's fields of a pod as text, and the user's. Written twice, a field would lose the chart's part. */}}
{{- define "quorate.merge" -}}
{{- if last . }}
{{- mergeOverwrite (first . | fromYaml) (last .) | toYaml }}
{{- else }}
{{- first . }}
{{- end }}
{{- end }}

{{- define "quorate.container" -}}
image: {{ required "image is not set: build examples/deploy/Dockerfile, and add --set image=NAME" .Values.image }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "quorate.probes" -}}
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
{{- end }}

{{/* This and the next take the value of the pods' label `app`. */}}
{{- define "quorate.spread" -}}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {app: {{ . }}}
{{- end }}

{{- define "quorate.budget" -}}
# A drain takes one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ . }}}
{{- end }}

{{- define "quorate.url" -}}
quorate://{{ .Release.Name }}:7400
{{- end }}

{{- define "quorate.appName" -}}
{{ .Values.workers.name | default (.Values.workers.app | splitList ":" | first) }}
{{- end }}

{{- define "quorate.workersName" -}}
{{ .Values.workers.deployment | default (regexReplaceAll "[^a-z0-9]+" (include "quorate.appName" . | lower) "-") }}
{{- end }}

{{- define "quorate.secretVolume" -}}
- name: cluster-secret
  secret:
    secretName: {{ .Values.existingSecret | default .Release.Name }}
    defaultMode: 0440
{{- end }}

{{- define "quorate.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.nodes.storageClass }}
storageClassName: {{ . }}
{{- end }}
resources:
  requests: {storage: {{ .Values.nodes.storage }}}
{{- end }}

{{/* The variables with which workers and the console find their store. */}}
{{- define "quorate.clientEnv" -}}
{{- if .Values.nodes.enabled }}
- name: QUORATE_URL
  value: {{ include "quorate.url" . }}
- name: QUORATE_SECRET
  value: /grant/key
{{- end }}
{{- with .Values.postgres.secret }}
- name: {{ ternary "QUORATE_APP_STORE" "QUORATE_URL" $.Values.nodes.enabled }}
  valueFrom:
    secretKeyRef: {name: {{ . }}, key: url}
{{- end }}
{{- end }}

{{/* Writes /grant/key, so that the main container never sees the cluster's secret. Takes `root`, `name` and `right`. */}}
{{- define "quorate.deriveGrant" -}}
initContainers:
  - name: grant
    {{- include "quorate.container" .root | nindent 4 }}
    # An init container may run again, and the command overwrites no file.
    command: [sh, -ec, 'rm -f /grant/key; exec quorate secret grant "$@"', sh]
    args: [{{ quote .name }}, {{ quote .right }}, --secret=/secret/cluster.key, --output=/grant/key]
    volumeMounts:
      - {name: cluster-secret, mountPath: /secret, readOnly: true}
      - {name: grant, mountPath: /grant}
{{- end }}

{{- define "quorate.grantVolumes" -}}
{{ include "quorate.secretVolume" . }}
- name: grant
  emptyDir: {medium: Memory}
{{- end }}
