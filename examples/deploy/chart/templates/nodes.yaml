{{- define "quorate.nodePod" -}}
{{ include "quorate.pod" . }}
# A node leaves the cluster within 10 seconds. A worker in the same process takes up to 30 before that.
terminationGracePeriodSeconds: 45
{{ include "quorate.spread" (list . .Release.Name .Values.nodes.onePerMachine) }}
{{- end }}

{{/*
The field of the pod that names its failure domain. Kubernetes gives pods the zone of their machine since 1.35.
If a machine has no zone, the field is empty, and with one node on each machine the pod's address stands for it.
*/}}
{{- define "quorate.zoneField" -}}
{{- $setting := .Values.nodes.zone | default "auto" }}
{{- $hasZones := semverCompare ">=1.35-0" .Capabilities.KubeVersion.Version }}
{{- if or (eq $setting "zone") (and (eq $setting "auto") $hasZones .Values.nodes.onePerMachine) -}}
metadata.labels['topology.kubernetes.io/zone']
{{- else -}}
spec.nodeName
{{- end }}
{{- end }}

{{- if and .Values.nodes.enabled (not .Values.restore) }}
{{- $name := .Release.Name }}
apiVersion: v1
kind: Service
metadata:
  name: {{ quote $name }}
  labels: {{- include "quorate.labels" (list . "node") | nindent 4 }}
spec:
  clusterIP: None
  # The nodes have to find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {{- include "quorate.selector" (list . $name) | nindent 4 }}
  ports:
    - {name: quorate, port: 7400}
---
{{ include "quorate.budget" (list . $name "node") }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote $name }}
  labels: {{- include "quorate.labels" (list . "node") | nindent 4 }}
spec:
  serviceName: {{ quote $name }}
  replicas: {{ .Values.nodes.replicas }}
  # Start all pods at once. By default the second waits until the first is ready, which needs a majority.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: {{ quote $name }}}
  template:
    metadata: {{- include "quorate.podMetadata" (list . "node" $name .Values.nodes) | nindent 6 }}
    spec:
      {{- include "quorate.merge" (list (include "quorate.nodePod" .) .Values.nodes.pod) | nindent 6 }}
      containers:
        - name: quorate
          {{- include "quorate.container" . | nindent 10 }}
          command: {{- toYaml .Values.nodes.command | nindent 12 }}
          env:
            - name: QUORATE_PEERS
              value: {{ $name }}:7400
            - name: QUORATE_SIZE
              value: {{ quote .Values.nodes.size }}
            # With the cluster's id, nodes that have lost their volumes cannot form a second cluster.
            {{- with .Values.nodes.cluster }}
            - name: QUORATE_CLUSTER
              value: {{ quote . }}
            {{- else }}
            # - {name: QUORATE_CLUSTER, value: "ID"}
            {{- end }}
            {{- if not (contains `"name":"QUORATE_ZONE"` (toJson .Values.nodes.env)) }}
            # The cluster spreads its voters, so that it survives the loss of any one zone.
            - name: QUORATE_ZONE
              valueFrom:
                fieldRef: {fieldPath: {{ include "quorate.zoneField" . | quote }}}
            {{- end }}
            - name: QUORATE_LISTEN
              value: "{{ .Values.listen }}:7400"
            - name: QUORATE_HTTP
              value: "{{ .Values.listen }}:7480"
            - name: QUORATE_SECRET
              value: /secret/cluster.key
            - name: QUORATE_DATA_DIR
              value: /data/quorate
            # For commands such as `kubectl exec {{ $name }}-0 -- quorate status`.
            - name: QUORATE_URL
              value: {{ include "quorate.url" . }}
            {{- with .Values.nodes.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: quorate, containerPort: 7400}
            - {name: http, containerPort: 7480}
          {{- include "quorate.probes" . | nindent 10 }}
          resources: {{- toYaml .Values.nodes.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: cluster-secret, mountPath: /secret, readOnly: true}
      volumes:
        {{- include "quorate.secretVolume" . | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- include "quorate.claim" . | nindent 8 }}
{{- end }}
