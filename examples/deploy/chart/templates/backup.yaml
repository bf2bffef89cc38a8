{{- if and .Values.backup.schedule (not .Values.restore) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          labels: {app: {{ .Release.Name }}-backup}
        spec:
          {{- include "quorate.pod" . | nindent 10 }}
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
              resources:
                requests: {cpu: 100m, memory: 128Mi}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                - {name: cluster-secret, mountPath: /secret, readOnly: true}
          volumes:
            - name: backup
              persistentVolumeClaim: {claimName: {{ .Values.backup.claim }}}
            {{- include "quorate.secretVolume" . | nindent 12 }}
{{- end }}
