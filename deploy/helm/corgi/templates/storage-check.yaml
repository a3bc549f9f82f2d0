{{- /*
Kubernetes refuses a change to a StatefulSet's volumeClaimTemplates, but only after Helm has run the hooks and updated the
other resources. Failing here stops such an upgrade before it changes anything.
*/}}
{{- $existing := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- range dig "spec" "volumeClaimTemplates" list $existing }}
{{- $size := .spec.resources.requests.storage }}
{{- $class := .spec.storageClassName | default "" }}
{{- if ne (include "corgi.bytes" $size) (include "corgi.bytes" $.Values.storage.size) }}
{{- $remedy := printf "To grow the disks, resize each claim data-%s-N, run `kubectl --namespace %s delete statefulset %s --cascade=orphan`, and repeat the upgrade" $.Release.Name $.Release.Namespace $.Release.Name }}
{{- fail (printf "storage.size cannot change in place from %v to %v. Nothing was changed. %s. See 'Grow the disks' in the Kubernetes guide." $size $.Values.storage.size $remedy) }}
{{- end }}
{{- if ne $class ($.Values.storage.className | default "") }}
{{- fail (printf "storage.className cannot change from %q to %q. Nothing was changed. To use another class, restore a backup into a new release." $class ($.Values.storage.className | default "")) }}
{{- end }}
{{- end }}
