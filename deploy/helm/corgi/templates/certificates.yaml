{{- if and .Values.tls.issuerRef (not .Values.insecure) }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "corgi.labels" (list . (include "corgi.selector" .)) }}
spec:
  secretName: {{ include "corgi.tlsSecret" . | quote }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  # All nodes are known by this name, so it must never change.
  commonName: node-1.{{ .Values.clusterId }}
  {{- $names := include "corgi.serviceNames" (list . .Release.Name) | fromJsonArray }}
  {{- $names = concat $names (include "corgi.serviceNames" (list . (print .Release.Name "-ready")) | fromJsonArray) }}
  {{- $addresses := list }}
  {{- /* Every possible pod, so that a new one finds its name in the certificate. */}}
  {{- range $number := untilStep 1 10 1 }}
  {{- with (include "corgi.externalOfPod" (list $ $number) | fromJson).host }}
  {{- if regexMatch `^([0-9.]+|\[.*\])$` . }}{{ $addresses = append $addresses (trimAll "[]" .) }}
  {{- else }}{{ $names = append $names . }}
  {{- end }}
  {{- end }}
  {{- end }}
  dnsNames: {{ prepend $names (printf "*.%s" (include "corgi.service" .)) | uniq | toJson }}
  {{- with $addresses }}
  ipAddresses: {{ uniq . | toJson }}
  {{- end }}
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}-admin
  labels: {{ include "corgi.labels" (list . (include "corgi.selector" .)) }}
spec:
  secretName: {{ include "corgi.adminSecret" . | quote }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  commonName: {{ .Values.admin.name | quote }}
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
{{- end }}
