{{- if .Values.alerts.enabled }}
{{- /* For each group of rules: the pods to scrape, and the name of the job that the rules expect. */}}
{{- $targets := dict }}
{{- if .Values.nodes.enabled }}
{{- $_ := set $targets "quorate-nodes" (dict "app" .Release.Name "job" "quorate") }}
{{- end }}
{{- if .Values.workers.app }}
{{- $_ := set $targets "quorate-workers" (dict "app" (include "quorate.workersName" .) "job" "quorate-workers") }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{- toYaml .Values.alerts.labels | nindent 4 }}
spec:
  groups:
    {{- range (.Files.Get "alerts.yaml" | fromYaml).groups }}
    {{- if hasKey $targets .name }}
    {{- list . | toYaml | nindent 4 }}
    {{- end }}
    {{- end }}
{{- range $targets }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .app }}
  labels: {{- toYaml $.Values.alerts.labels | nindent 4 }}
spec:
  selector:
    matchLabels: {app: {{ .app }}}
  podMetricsEndpoints:
    - port: http
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ .job }}}
{{- end }}
{{- end }}
