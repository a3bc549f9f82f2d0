{{- if and .Values.tls.issuerRef (not .Values.insecure) }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "corgi.selector" . | nindent 4 }}
spec:
  secretName: {{ include "corgi.tlsSecret" . | quote }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  # All nodes are known by this name, so it must never change.
  commonName: node-1.{{ .Values.clusterId }}
  {{- $names := include "corgi.serviceNames" (list . .Release.Name) | fromJsonArray }}
  dnsNames: {{ prepend $names (printf "*.%s" (include "corgi.service" .)) | toJson }}
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}-admin
  labels: {{- include "corgi.selector" . | nindent 4 }}
spec:
  secretName: {{ include "corgi.adminSecret" . | quote }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  commonName: {{ .Values.admin.name | quote }}
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
{{- end }}
