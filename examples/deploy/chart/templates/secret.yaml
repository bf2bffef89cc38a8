{{- if and .Values.nodes.enabled (not .Values.existingSecret) }}
{{- $former := lookup "v1" "Secret" .Release.Namespace .Release.Name | dig "data" "cluster.key" "" }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ quote .Release.Name }}
  labels: {{- include "quorate.labels" (list . "node") | nindent 4 }}
  annotations:
    # The volumes and the clients' grants outlive the release too.
    helm.sh/resource-policy: keep
data:
  cluster.key: {{ $former | default (randBytes 32 | sha256sum | printf "quorate1 cluster %s\n" | b64enc) }}
{{- end }}
