{{- with .Values.serviceMonitor }}{{ if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $.Release.Name }}
  labels: {{ merge (deepCopy (.labels | default dict)) (include "corgi.labels" (list $ (include "corgi.selector" $)) | fromJson) | toJson }}
spec:
  selector:
    matchLabels: {{- include "corgi.selector" $ | nindent 6 }}
  endpoints:
    - port: metrics
      {{- with .interval }}
      interval: {{ quote . }}
      {{- end }}
      {{- if not $.Values.insecure }}
      scheme: https
      tlsConfig:
        serverName: {{ include "corgi.service" $ }}
        ca:
          secret: {name: {{ include "corgi.tlsSecret" $ | quote }}, key: ca.crt}
      authorization:
        credentials:
          name: {{ required "serviceMonitor.tokenSecretName is required" .tokenSecretName | quote }}
          key: token
      {{- end }}
      # The alert rules and the dashboard select this job.
      relabelings:
        - {targetLabel: job, replacement: corgi}
{{- end }}{{ end }}
