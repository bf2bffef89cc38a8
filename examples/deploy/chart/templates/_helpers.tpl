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
image: {{ required "image is not set: build examples/deploy/Dockerfile, and add --set image=NAME" .Values.image | quote }}
{{- with .Values.imagePullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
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

{{/*
Spreads pods over zones and machines. Takes the root, the workload's name, and whether machines must differ.
Machines are left to the affinity, because the scheduler ignores all constraints on a machine that has no zone.
*/}}
{{- define "quorate.spread" -}}
{{- $selector := include "quorate.selector" (initial .) -}}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- $selector | nindent 8 }}
affinity:
  podAntiAffinity:
    {{- if last . }}
    # Two nodes on one machine would fail together.
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {{- $selector | nindent 12 }}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- $selector | nindent 14 }}
    {{- end }}
{{- end }}

{{/* Takes the root, the workload's name, and the component. */}}
{{- define "quorate.budget" -}}
# A drain takes one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ index . 1 | quote }}
  labels: {{- include "quorate.labels" (list (first .) (last .)) | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "quorate.selector" (initial .) | nindent 6 }}
{{- end }}

{{- define "quorate.url" -}}
quorate://{{ .Release.Name }}:7400
{{- end }}

{{- define "quorate.appName" -}}
{{ .Values.workers.name | default (.Values.workers.app | splitList ":" | first) }}
{{- end }}

{{/* The name of the workers' grant, and the NAME in their callers' label calls-NAME. */}}
{{- define "quorate.workersIdentity" -}}
{{ .Values.workers.deployment | default (regexReplaceAll "[^a-z0-9]+" (include "quorate.appName" . | lower) "-" | trimAll "-") }}
{{- end }}

{{/*
The name of the workers' objects. Until 0.10.0 it lacked the release's name. Such a Deployment keeps its name, because
Helm would stop all its workers before those of a new one are ready.
*/}}
{{- define "quorate.workersName" -}}
{{- $name := include "quorate.workersIdentity" . }}
{{- if and $name (not .Values.workers.deployment) }}
  {{- $former := lookup "apps/v1" "Deployment" .Release.Namespace $name }}
  {{- if ne (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $former) .Release.Name }}
    {{- $name = printf "%s-workers" .Release.Name }}
  {{- end }}
{{- end }}
{{- $name }}
{{- end }}

{{/* A CronJob's name has at most 52 characters. The hash keeps releases apart whose names begin alike. */}}
{{- define "quorate.backupName" -}}
{{- if gt (len .Release.Name) 45 -}}
{{ .Release.Name | trunc 36 }}-{{ .Release.Name | sha256sum | trunc 8 }}-backup
{{- else -}}
{{ .Release.Name }}-backup
{{- end }}
{{- end }}

{{- define "quorate.secretVolume" -}}
- name: cluster-secret
  secret:
    secretName: {{ .Values.existingSecret | default .Release.Name | quote }}
    defaultMode: 0440
{{- end }}

{{- define "quorate.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.nodes.storageClass }}
storageClassName: {{ quote . }}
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
    secretKeyRef: {name: {{ quote . }}, key: url}
{{- end }}
{{- end }}

{{/*
Writes /grant/key, so that the main container never sees the cluster's secret. Takes `root`, `name`, `right`, and the
`resources` of the main container. A quota requires some, and these add nothing to what the pod reserves.
*/}}
{{- define "quorate.deriveGrant" -}}
initContainers:
  - name: grant
    {{- include "quorate.container" .root | nindent 4 }}
    # An init container may run again, and the command overwrites no file.
    command: [sh, -ec, 'rm -f /grant/key; exec quorate secret grant "$@"', sh]
    args: [{{ quote .name }}, {{ quote .right }}, --secret=/secret/cluster.key, --output=/grant/key]
    resources: {{- toYaml .resources | nindent 6 }}
    volumeMounts:
      - {name: cluster-secret, mountPath: /secret, readOnly: true}
      - {name: grant, mountPath: /grant}
{{- end }}

{{- define "quorate.grantVolumes" -}}
{{ include "quorate.secretVolume" . }}
- name: grant
  emptyDir: {medium: Memory}
{{- end }}
