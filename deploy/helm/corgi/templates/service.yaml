apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "corgi.selector" . | nindent 4 }}
  {{- with (.Values.service).annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # the nodes must find each other to become ready
  selector: {{- include "corgi.selector" . | nindent 4 }}
  ports:
    {{- range $name, $port := include "corgi.ports" . | fromJson }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}
