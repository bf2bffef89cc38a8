{{- if and .Values.console.enabled (not .Values.restore) }}
{{- $name := printf "%s-console" .Release.Name }}
# The console has no TLS, so it listens only inside its pod. Reach it with `kubectl port-forward`.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" (list . "console") | nindent 4 }}
spec:
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata: {{- include "quorate.podMetadata" (list . "console" $name .Values.console) | nindent 6 }}
        {{- if .Values.workers.app }}
        calls-{{ include "quorate.workersIdentity" . }}: "true"
        {{- end }}
    spec:
      {{- include "quorate.merge" (list (include "quorate.pod" .) .Values.console.pod) | nindent 6 }}
      {{- if .Values.nodes.enabled }}
      {{- $grant := dict "root" . "name" "console" "right" "--read=" "resources" .Values.console.resources }}
      {{- include "quorate.deriveGrant" $grant | nindent 6 }}
      volumes:
        {{- include "quorate.grantVolumes" . | nindent 8 }}
      {{- end }}
      containers:
        - name: console
          {{- include "quorate.container" . | nindent 10 }}
          command: [quorate, console, "--listen=127.0.0.1:7490", --wait=inf]
          env:
            {{- include "quorate.clientEnv" . | trim | nindent 12 }}
          resources: {{- toYaml .Values.console.resources | nindent 12 }}
          {{- if .Values.nodes.enabled }}
          volumeMounts:
            - {name: grant, mountPath: /grant, readOnly: true}
          {{- end }}
{{- end }}
