apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "corgi.labels" (list . (include "corgi.selector" .)) }}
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
---
# For clients. The name above also resolves to pods that are starting or have lost their volume.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-ready
  labels: {{ include "corgi.labels" (list . (include "corgi.componentSelector" (list . "ready"))) }}
spec:
  clusterIP: None
  selector: {{- include "corgi.selector" . | nindent 4 }}
  ports:
    {{- range $name, $port := omit (include "corgi.ports" . | fromJson) "metrics" }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}
