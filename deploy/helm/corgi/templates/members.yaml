{{- $members := include "corgi.members" . }}
{{- $servers := list }}
{{- range fromJsonArray $members }}{{ $servers = append $servers .address }}{{ end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "corgi.labels" (list . (include "corgi.selector" .)) }}
data:
  members: {{ quote $members }}
  template: {{ include "corgi.templateChecksum" . | quote }}
  servers: {{ join "," $servers | quote }}
