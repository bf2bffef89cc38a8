{{- if and .Values.backup.schedule (not .Values.restore) }}
{{- $name := include "quorate.backupName" . }}
{{- /* `helm upgrade --reuse-values` does not see defaults that are newer than the release. */}}
{{- $resources := .Values.backup.resources | default (dict "requests" (dict "cpu" "100m" "memory" "128Mi")) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" (list . "backup") | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata: {{- include "quorate.podMetadata" (list . "backup" $name .Values.backup) | nindent 10 }}
        spec:
          {{- include "quorate.merge" (list (include "quorate.pod" .) .Values.backup.pod) | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "quorate.container" . | nindent 14 }}
              workingDir: /backup
              # Old files go only after the new one was verified. The log ends with the files that remain.
              command:
                - sh
                - -ec
                - |
                  quorate snapshot save --url "$QUORATE_URL" --timeout 60 "{{ .Release.Name }}_$(date -u +%Y%m%dT%H%M%SZ).snapshot"
                  ls -r {{ .Release.Name }}_*Z.snapshot | tail -n +{{ add1 .Values.backup.keep }} | xargs rm -f
                  ls {{ .Release.Name }}_*Z.snapshot
              env:
                - name: QUORATE_URL
                  value: {{ include "quorate.url" . }}
                - name: QUORATE_SECRET
                  value: /secret/cluster.key
              resources: {{- toYaml $resources | nindent 16 }}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                - {name: cluster-secret, mountPath: /secret, readOnly: true}
          volumes:
            - name: backup
              persistentVolumeClaim: {claimName: {{ quote .Values.backup.claim }}}
            {{- include "quorate.secretVolume" . | nindent 12 }}
{{- end }}
