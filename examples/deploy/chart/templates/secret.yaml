{{- if and .Values.nodes.enabled (not .Values.existingSecret) }}
{{- $namespace := .Release.Namespace }}
{{- $name := .Release.Name }}
{{- $former := lookup "v1" "Secret" $namespace $name }}
{{- if not $former }}
  {{- /* A cluster answers with a list, even if that has no items. */}}
  {{- if not (lookup "v1" "Secret" $namespace "") }}
    {{- fail (printf "existingSecret is not set, and this rendering cannot see the cluster, so it could replace the nodes' secret. For a new installation, run `quorate secret new cluster.key` and `kubectl create secret generic %s --from-file=cluster.key`. Then add --set existingSecret=%s" $name $name) }}
  {{- else if lookup "apps/v1" "StatefulSet" $namespace $name }}
    {{- fail (printf "the nodes exist, but the Secret %s does not, and a new one would lock out all clients: restore it, or set existingSecret to the one that the nodes use" $name) }}
  {{- end }}
# Helm creates a hook once and then leaves it alone, so a rollback undoes no later change, such as a revoked grant.
# It also outlives the release, as the volumes and the clients' grants do.
apiVersion: v1
kind: Secret
metadata:
  name: {{ quote $name }}
  labels: {{- include "quorate.labels" (list . "node") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
data:
  cluster.key: {{ randBytes 32 | sha256sum | printf "quorate1 cluster %s\n" | b64enc }}
{{- else if dig "metadata" "annotations" "helm.sh/resource-policy" "" $former }}
# Until 0.10.0 the Secret was a part of the release. It has to stay one, or Helm 3 could not roll back to that chart.
apiVersion: v1
kind: Secret
metadata:
  name: {{ quote $name }}
  labels: {{- include "quorate.labels" (list . "node") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data: {{- toYaml $former.data | nindent 2 }}
{{- end }}
{{- end }}
