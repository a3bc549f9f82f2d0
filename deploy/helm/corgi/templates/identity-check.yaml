{{- /*
Values that must agree with what the volumes hold, which no hook can see. The running values are the reference only if all
pods have them and one is ready, so that a failed upgrade or a failed installation can be corrected.
*/}}
{{- $existing := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $status := $existing.status | default dict }}
{{- if and $status.readyReplicas (eq (toString $status.currentRevision) (toString $status.updateRevision)) (not (.Values.jobs).skipChecks) }}
{{- $old := dict "CORGI_GROUPS" "8" }}
{{- range (first $existing.spec.template.spec.containers).env }}{{ $_ := set $old .name .value }}{{ end }}
{{- $new := include "corgi.nodeKeys" . | fromJson }}
{{- $fixed := dict "CORGI_CLUSTER_ID" "clusterId" "CORGI_GROUPS" "config.groups" "CORGI_MEMORY_GROUPS" "config.memory_groups" }}
{{- range $variable, $name := $fixed }}
{{- /* memory_groups has no default here, because older clusters have none. */}}
{{- if and (hasKey $new $variable) (hasKey $old $variable) (ne (get $new $variable) (toString (get $old $variable))) }}
{{- fail (printf "%s cannot change from %v to %v: the nodes would refuse their volumes. Nothing was changed. If the cluster was founded with the new value, add --set jobs.skipChecks=true." $name (get $old $variable) (get $new $variable)) }}
{{- end }}
{{- end }}
{{- if and .Values.tls.issuerRef $old.CORGI_FIRST_ADMIN $new.CORGI_FIRST_ADMIN (ne (toString $old.CORGI_FIRST_ADMIN) (toString $new.CORGI_FIRST_ADMIN)) }}
{{- $add := printf "kubectl --namespace %s exec %s-1 -- corgi user add %s --admin --no-password" .Release.Namespace .Release.Name $new.CORGI_FIRST_ADMIN }}
{{- fail (printf "admin.name does not rename the user %s, so the pods' new certificate would be refused. Nothing was changed. Run `%s`, and repeat the upgrade with --set jobs.skipChecks=true." $old.CORGI_FIRST_ADMIN $add) }}
{{- end }}
{{- end }}
