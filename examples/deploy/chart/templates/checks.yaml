{{- $usesBackups := or .Values.backup.schedule .Values.restore }}
{{- if .Values.nodes.enabled }}
  {{- /* The name is that of a Service, and a label of the pods has it with 11 more characters. */}}
  {{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" .Release.Name) }}
    {{- fail (printf "invalid release name %q: begin with a letter, and use at most 52 characters without dots" .Release.Name) }}
  {{- else if and (int .Values.nodes.replicas) (lt (int .Values.nodes.replicas) (int .Values.nodes.size)) }}
    {{- fail "nodes.replicas is below nodes.size, so voters would be missing: add replicas, or lower the size first" }}
  {{- else if eq (include "quorate.workersName" .) .Release.Name }}
    {{- fail "the workers would have the name of the nodes: set workers.deployment, or rename the release" }}
  {{- else if and $usesBackups (not .Values.backup.claim) }}
    {{- fail "backup.claim is not set: create a PersistentVolumeClaim for the backups, and give its name" }}
  {{- else if lt (int .Values.backup.keep) 1 }}
    {{- fail "backup.keep is below 1, which would delete every backup: give the number of files to keep" }}
  {{- end }}
{{- else if not .Values.postgres.secret }}
  {{- fail "there is no store: set postgres.secret, or nodes.enabled" }}
{{- else if $usesBackups }}
  {{- fail "backup.schedule and restore need nodes: back up PostgreSQL with its own tools" }}
{{- end }}
{{- if gt (len (include "quorate.workersIdentity" .)) 57 }}
  {{- fail "the workers' name is too long for their label calls-NAME: set workers.deployment to at most 57 characters" }}
{{- end }}
{{- if not (regexMatch "^[0-9.]+$" (toString .Values.workers.stopSeconds)) }}
  {{- fail (printf "invalid workers.stopSeconds %v: expected a number of seconds, such as 30" .Values.workers.stopSeconds) }}
{{- end }}
{{- $reserved := dict "nodes" (list "containers" "volumes") "backup" (list "containers" "volumes" "restartPolicy") }}
{{- range list "workers" "console" }}
  {{- $_ := set $reserved . (list "containers" "initContainers" "volumes") }}
{{- end }}
{{- range $part, $fields := $reserved }}
  {{- range $label := list "app" "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" }}
    {{- if hasKey ((get $.Values $part).podLabels | default dict) $label }}
      {{- fail (printf "the label %s in %s.podLabels is reserved for the chart: choose another name" $label $part) }}
    {{- end }}
  {{- end }}
  {{- range $field := $fields }}
    {{- if hasKey ((get $.Values $part).pod | default dict) $field }}
      {{- fail (printf "%s.pod.%s is reserved for the chart: add yours with a post-renderer" $part $field) }}
    {{- end }}
  {{- end }}
{{- end }}
