{{- with (.Values.serviceAccount).annotations }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "corgi.serviceAccount" $ | quote }}
  labels: {{- include "corgi.selector" $ | nindent 4 }}
  annotations: {{ toJson . }}
automountServiceAccountToken: false
{{- end }}
