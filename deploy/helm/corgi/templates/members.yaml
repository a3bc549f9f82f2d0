{{- $members := list }}
{{- $servers := list }}
{{- $kafka := nospace (include "corgi.kafkaListen" .) }}
{{- range $number := untilStep 1 (add1 .Values.nodes | int) 1 }}
{{- $host := printf "%s-%d.%s" $.Release.Name $number (include "corgi.service" $) }}
{{- $advertised := regexReplaceAll `(\[[^]]*\]|[^=,:]+):([0-9]+)` $kafka (printf "%s:${2}" $host) }}
{{- $members = append $members (dict "node" $number "address" (printf "%s:7450" $host) "kafka" $advertised) }}
{{- $servers = append $servers (printf "%s:7450" $host) }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "corgi.selector" . | nindent 4 }}
data:
  members: {{ toJson $members | quote }}
  servers: {{ join "," $servers | quote }}
