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

Other people's pods may have the same label `app`. But the pods of 0.9.0 have no other label, and must stay selected
until the last of them is replaced. The workload's own selector cannot change, and need not: a controller leaves pods
alone that have another owner.
*/}}
{{- define "quorate.selector" -}}
app: {{ last . | quote }}
{{- if not (include "quorate.needsBroadSelector" .) }}
{{ include "quorate.releaseLabels" (first .) }}
{{- end }}
{{- end }}

{{/* Not empty if the workload may have pods without the release's labels. Takes the same arguments. */}}
{{- define "quorate.needsBroadSelector" -}}
{{- $root := first . }}
{{- $name := last . }}
{{- $setting := $root.Values.selectors | default "auto" }}
{{- if eq $setting "broad" }}
  true
{{- else if eq $setting "auto" }}
  {{- /* One look serves all templates, so that their selectors agree. */}}
  {{- if not (hasKey $root "quoratePods") }}
    {{- $_ := set $root "quoratePods" (lookup "v1" "Pod" $root.Release.Namespace "") }}
  {{- end }}
  {{- range $pod := $root.quoratePods.items }}
    {{- $labels := $pod.metadata.labels | default dict }}
    {{- $owner := list $name (get $labels "pod-template-hash") | compact | join "-" }}
    {{- $isOurs := and (eq (get $labels "app") $name) (eq (get $pod.metadata "generateName") (print $owner "-")) }}
    {{- if and $isOurs (ne (get $labels "app.kubernetes.io/instance") $root.Release.Name) }}
      true
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
