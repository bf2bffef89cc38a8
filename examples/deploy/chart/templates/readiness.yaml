{{- /*
Refuses an upgrade while a node is missing. The controller replaces the pod with the highest number without waiting for
the others (kubernetes#96218), and a disruption budget does not apply to it. So two of three nodes would be down.

The value that overrides this names one revision, so that it cannot stay in force through a file or --reuse-values.
*/}}
{{- if and .Values.nodes.enabled (not .Values.restore) (ne (int .Values.forceRevision) .Release.Revision) }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
  {{- $pods := max .spec.replicas .status.replicas }}
  {{- $ready := int64 .status.readyReplicas }}
  {{- $isSeen := eq (int .status.observedGeneration) (int .metadata.generation) }}
  {{- $trouble := "" }}
  {{- if lt $ready $pods }}
    {{- $trouble = printf "only %d of %d nodes are ready" $ready $pods }}
  {{- else if or (not $isSeen) (ne (int64 .status.updatedReplicas) $pods) }}
    {{- $trouble = "the nodes are still being replaced" }}
  {{- end }}
  {{- if $trouble }}
    {{- fail (printf "%s, and an upgrade would stop another one at once, which may leave no majority. Wait for `kubectl rollout status statefulset/%s`. If this upgrade is the repair, add --set forceRevision=%d" $trouble $.Release.Name $.Release.Revision) }}
  {{- end }}
{{- end }}
{{- end }}
