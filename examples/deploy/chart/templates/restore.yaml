{{- if .Values.restore }}
{{- $name := .Release.Name }}
# The StatefulSet adopts this claim by its name. The other nodes start empty, and join the first.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $name }}-0
  labels:
    app: {{ quote $name }}
    {{- include "quorate.labels" (list . "node") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  {{- include "quorate.claim" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-restore
  labels: {{- include "quorate.labels" (list . "restore") | nindent 4 }}
spec:
  backoffLimit: 0
  template:
    metadata: {{- include "quorate.podMetadata" (list . "restore" (print $name "-restore") .Values.backup) | nindent 6 }}
    spec:
      {{- include "quorate.merge" (list (include "quorate.pod" .) .Values.nodes.pod) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: restore
          {{- include "quorate.container" . | nindent 10 }}
          # The command refuses a directory that has data.
          command: [quorate, snapshot, restore]
          args: [{{ printf "/backup/%s" .Values.restore | quote }}, /data/quorate, --name={{ $name }}-0]
          resources: {{- toYaml .Values.nodes.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: backup, mountPath: /backup, readOnly: true}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $name }}-0}
        - name: backup
          persistentVolumeClaim: {claimName: {{ quote .Values.backup.claim }}}
{{- end }}
