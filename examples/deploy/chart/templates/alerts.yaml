{{- if .Values.alerts.enabled }}
{{- /* For each group of rules: the pods to scrape, and the name of the job that the rules expect. */}}
{{- $targets := dict }}
{{- if .Values.nodes.enabled }}
{{- $_ := set $targets "quorate-nodes" (dict "app" .Release.Name "job" "quorate") }}
{{- end }}
{{- if .Values.workers.app }}
{{- $_ := set $targets "quorate-workers" (dict "app" (include "quorate.workersName" .) "job" "quorate-workers") }}
{{- end }}
{{- $ownLabels := include "quorate.labels" (list . "alerts") | fromYaml }}
{{- $labels := mergeOverwrite $ownLabels (.Values.alerts.labels | default dict) }}
{{- /* The rules read no series of other releases. Series from a monitor of your own have no release, and count too. */}}
{{- $scope := printf `namespace="%s", quorate_release=~"%s|"` .Release.Namespace .Release.Name }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ quote .Release.Name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  groups:
    {{- range (.Files.Get "alerts.yaml" | fromYaml).groups }}
    {{- if hasKey $targets .name }}
    {{- range $rule := .rules }}
      {{- $expr := regexReplaceAll `\b(up|quorate_\w+)\b(?:\{([^}]*)\})?` $rule.expr (printf "${1}{%s, ${2}}" $scope) }}
      {{- $_ := set $rule "expr" (replace ", }" "}" $expr) }}
      {{- $_ := set $rule.labels "namespace" $.Release.Namespace }}
      {{- $_ := set $rule.labels "quorate_release" $.Release.Name }}
    {{- end }}
    {{- list . | toYaml | nindent 4 }}
    {{- end }}
    {{- end }}
{{- range $targets }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ quote .app }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "quorate.selector" (list $ .app) | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ .job }}}
        - {action: replace, targetLabel: quorate_release, replacement: {{ quote $.Release.Name }}}
{{- end }}
{{- end }}
