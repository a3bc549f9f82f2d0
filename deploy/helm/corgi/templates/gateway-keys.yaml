{{- /*
The first gateway key. As a hook, the Secret is no part of the release, so an upgrade or a rollback never replaces keys.
*/}}
{{- $name := include "corgi.gatewayKeysSecret" . }}
{{- if and $name (not .Values.gateway.keysSecretName) }}
{{- if not (lookup "v1" "Secret" .Release.Namespace $name) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ include "corgi.labels" (list . (include "corgi.componentSelector" (list . "gateway"))) }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
stringData:
  gateway.keys: {{ randBytes 64 | sha256sum | quote }}
{{- end }}
{{- end }}
