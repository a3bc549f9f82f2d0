{{- with ((.Values.identity).serviceAccounts) }}{{ if and .enabled .createRoleBinding }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: "corgi:{{ $.Release.Namespace }}:{{ $.Release.Name }}:issuer-discovery"
  labels: {{ include "corgi.labels" (list $ (include "corgi.selector" $)) }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: system:service-account-issuer-discovery
subjects:
  - kind: ServiceAccount
    name: {{ include "corgi.serviceAccount" $ | default "default" | quote }}
    namespace: {{ $.Release.Namespace | quote }}
{{- end }}{{ end }}
