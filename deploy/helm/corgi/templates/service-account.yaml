{{- with (.Values.serviceAccount).annotations }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "corgi.serviceAccount" $ | quote }}
  labels: {{ include "corgi.labels" (list $ (include "corgi.selector" $)) }}
  annotations: {{ toJson . }}
automountServiceAccountToken: false
{{- end }}
