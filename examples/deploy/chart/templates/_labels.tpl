{{/* The labels by which a release knows its own objects. */}}
{{- define "quorate.releaseLabels" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* The labels of an object. Takes the root and the component. */}}
{{- define "quorate.labels" -}}
{{- $root := first . -}}
{{ include "quorate.releaseLabels" $root }}
app.kubernetes.io/component: {{ last . }}
app.kubernetes.io/managed-by: {{ $root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" }}
{{- end }}

{{/*
The metadata of a pod. Takes the root, the component, the label `app`, and the component's values.
It lacks the chart's version, which would restart the pods even if nothing else has changed.
*/}}
{{- define "quorate.podMetadata" -}}
{{- $root := index . 0 }}
{{- $values := index . 3 }}
{{- with $values.podAnnotations -}}
annotations: {{- toYaml . | nindent 2 }}
{{ end -}}
labels:
  app: {{ index . 2 | quote }}
  {{- include "quorate.releaseLabels" $root | nindent 2 }}
  app.kubernetes.io/component: {{ index . 1 }}
  {{- with $values.podLabels }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/*
The labels that select the pods of a StatefulSet or Deployment. Takes the root and its name.

Other people's pods may have the same label `app`. The workload's own selector has only that label: it cannot change, and
a controller leaves pods alone that have another owner.
*/}}
{{- define "quorate.selector" -}}
app: {{ last . | quote }}
{{ include "quorate.releaseLabels" (first .) }}
{{- end }}
