{{- if and .Values.console.enabled (not .Values.restore) }}
{{- $name := printf "%s-console" .Release.Name }}
# The console has no TLS, so it listens only inside its pod. Reach it with `kubectl port-forward`.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
spec:
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels:
        app: {{ $name }}
        {{- if .Values.workers.app }}
        calls-{{ include "quorate.workersName" . }}: "true"
        {{- end }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      {{- if .Values.nodes.enabled }}
      {{- include "quorate.deriveGrant" (dict "root" . "name" "console" "right" "--read=") | nindent 6 }}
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
