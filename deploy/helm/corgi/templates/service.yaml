apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "corgi.selector" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # the nodes must find each other to become ready
  selector: {{- include "corgi.selector" . | nindent 4 }}
  ports:
    - {name: native, port: 7450}
    - {name: metrics, port: 9450}
