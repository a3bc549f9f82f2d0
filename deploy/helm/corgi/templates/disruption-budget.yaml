{{- if ge (int .Values.nodes) 3 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "corgi.labels" (list . (include "corgi.selector" .)) }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "corgi.selector" . | nindent 6 }}
{{- end }}
