{{- with .Values.networkPolicy }}{{ if .enabled }}
{{- $ports := include "corgi.ports" $ | fromJson }}
{{- $external := include "corgi.external" $ | fromJson }}
{{- $sameNamespace := list (dict "podSelector" dict) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $.Release.Name }}
  labels: {{ include "corgi.labels" (list $ (include "corgi.selector" $)) }}
spec:
  podSelector:
    matchLabels: {{- include "corgi.selector" $ | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/instance: {{ $.Release.Name }}
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [corgi, corgi-gateway, corgi-upgrade, corgi-backup]}
    - from: {{ .clients | default $sameNamespace | toJson }}
      ports:
        {{- range omit $ports "metrics" }}
        - port: {{ . }}
        {{- end }}
    - from: {{ .monitors | default $sameNamespace | toJson }}
      ports:
        - port: {{ $ports.metrics }}
    {{- if $external }}
    # From anywhere, because a Service may replace the address of an external client with that of a machine.
    - ports:
        {{- if $external.port }}
        - port: {{ $ports.native }}
        {{- end }}
        {{- if $external.kafkaPort }}
        - port: {{ include "corgi.externalKafkaTarget" $ }}
        {{- end }}
    {{- end }}
{{- end }}{{ end }}
