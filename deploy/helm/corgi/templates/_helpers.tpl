{{/*
`helm upgrade --reuse-values` ignores the defaults in values.yaml. Every value that chart 0.1.0 lacks can therefore be
missing, and the templates must render without it.
*/}}

{{/* The labels that select the nodes. A StatefulSet's selector cannot change, so other pods get another name. */}}
{{- define "corgi.selector" -}}
app.kubernetes.io/name: corgi
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "corgi.componentSelector" -}}
app.kubernetes.io/name: corgi-{{ index . 1 }}
app.kubernetes.io/instance: {{ (first .).Release.Name }}
{{- end }}

{{- define "corgi.service" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Takes (list $ NAME), and returns a JSON list of the names by which clients can reach that Service. */}}
{{- define "corgi.serviceNames" -}}
{{- $ := first . }}
{{- $short := printf "%s.%s" (last .) $.Release.Namespace }}
{{- toJson (list (last .) $short (printf "%s.svc" $short) (printf "%s.svc.%s" $short $.Values.clusterDomain)) }}
{{- end }}

{{- define "corgi.wildcard" -}}
{{ ternary "[::]" "0.0.0.0" (not (not .Values.ipv6)) }}
{{- end }}

{{- define "corgi.tlsSecret" -}}
{{- if .Values.tls.issuerRef }}
{{- .Values.tls.secretName | default (printf "%s-tls" .Release.Name) }}
{{- else }}
{{- required "set tls.secretName or tls.issuerRef, or insecure=true" .Values.tls.secretName }}
{{- end }}
{{- end }}

{{/* Empty if the release has no administrator's certificate. */}}
{{- define "corgi.adminSecret" -}}
{{- if .Values.insecure }}
{{- else if .Values.admin.secretName }}{{ .Values.admin.secretName }}
{{- else if .Values.tls.issuerRef }}{{ .Release.Name }}-admin
{{- end }}
{{- end }}

{{/* Empty if there is no gateway, or it needs no keys because nobody logs in. */}}
{{- define "corgi.gatewayKeysSecret" -}}
{{- if not (.Values.gateway).enabled }}
{{- else if .Values.gateway.keysSecretName }}{{ .Values.gateway.keysSecretName }}
{{- else if not .Values.insecure }}{{ .Release.Name }}-gateway-keys
{{- end }}
{{- end }}

{{/* The ServiceAccount of the nodes and the backups, or nothing. The hooks run before the chart can create it. */}}
{{- define "corgi.serviceAccount" -}}
{{- with .Values.serviceAccount }}{{ if or .name .annotations }}{{ .name | default $.Release.Name }}{{ end }}{{ end }}
{{- end }}

{{/* The bytes in a Kubernetes quantity. The API server rewrites quantities, such as 1024Gi to 1Ti. */}}
{{- define "corgi.bytes" -}}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) }}
{{- $bytes := trimSuffix $unit (toString .) | float64 }}
{{- range until (dict "k" 1 "K" 1 "M" 2 "G" 3 "T" 4 "P" 5 "E" 6 | dig (trunc 1 $unit) 0) }}
{{- $bytes = mulf $bytes (ternary 1024 1000 (hasSuffix "i" $unit)) }}
{{- end }}
{{- ternary (divf $bytes 1000) $bytes (eq $unit "m") | printf "%.0f" }}
{{- end }}

{{/* Not empty if `config` lists the members or names the certificates. The size of such a cluster is fixed. */}}
{{- define "corgi.fixed" -}}
{{- if pick .Values.config "members" "tls_cert" }}true{{ end }}
{{- end }}

{{/* The value of kafka_listen, or nothing. */}}
{{- define "corgi.kafkaListen" -}}
{{- $kafka := .Values.kafka | default dict }}
{{- if hasKey .Values.config "kafka_listen" }}{{ .Values.config.kafka_listen }}
{{- else if and $kafka.enabled (not (hasKey .Values.config "members")) }}{{ include "corgi.wildcard" . }}:{{ int $kafka.port }}
{{- end }}
{{- end }}

{{/* The nodes' ports, as a JSON object by name. */}}
{{- define "corgi.ports" -}}
{{- $ports := dict "native" 7450 "metrics" 9450 }}
{{- range $index, $listener := compact (splitList "," (nospace (include "corgi.kafkaListen" .))) }}
{{- $_ := set $ports (ternary "kafka" (printf "kafka-%d" (add1 $index)) (eq $index 0)) (splitList ":" $listener | last | int) }}
{{- end }}
{{- toJson $ports }}
{{- end }}

{{/* Takes (list $ SETTINGS SELECTOR): what all pods have in common, and where they are scheduled. */}}
{{- define "corgi.pod" -}}
{{- $ := first . }}
{{- $settings := index . 1 }}
{{- $selector := last . | fromYaml -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $settings $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- with $settings.topologySpreadConstraints }}
topologySpreadConstraints:
  {{- range $constraint := . }}
  {{- $defaults := dict "maxSkew" 1 "whenUnsatisfiable" "DoNotSchedule" "labelSelector" (dict "matchLabels" $selector) }}
  {{- range $key, $value := $constraint }}{{ $_ := set $defaults $key $value }}{{ end }}
  - {{ toJson $defaults }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes (list $ SETTINGS): what all containers have in common. */}}
{{- define "corgi.container" -}}
{{- $ := first . -}}
image: {{ $.Values.image | quote }}
imagePullPolicy: {{ $.Values.imagePullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
resources: {{ (last .).resources | default dict | toJson }}
{{- end }}

{{/*
What depends on the number of nodes comes from the ConfigMap. The pod templates therefore stay the same when that number
changes, and no pod restarts.
*/}}
{{- define "corgi.clientEnv" -}}
- name: CORGI_CLUSTER
  valueFrom:
    configMapKeyRef: {name: {{ .Release.Name }}, key: servers}
{{- if not .Values.insecure }}
- {name: CORGI_CA_FILE, value: /etc/corgi/ca.crt}
{{- end }}
{{- end }}

{{- define "corgi.adminEnv" -}}
{{- if include "corgi.adminSecret" . }}
- {name: CORGI_CERT_FILE, value: /etc/corgi-admin/tls.crt}
- {name: CORGI_KEY_FILE, value: /etc/corgi-admin/tls.key}
{{- end }}
{{- range .Values.extraEnv }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* The mounts of the CA and the administrator's certificate. */}}
{{- define "corgi.adminMounts" -}}
{{- if not .Values.insecure }}
- {name: tls, mountPath: /etc/corgi, readOnly: true}
{{- end }}
{{- if include "corgi.adminSecret" . }}
- {name: admin, mountPath: /etc/corgi-admin, readOnly: true}
{{- end }}
{{- end }}

{{/* Takes (list $ OPTIONAL): the CA without the nodes' key. */}}
{{- define "corgi.caVolume" -}}
{{- if not (first .).Values.insecure }}
- name: tls
  secret:
    secretName: {{ include "corgi.tlsSecret" (first .) | quote }}
    items: [{key: ca.crt, path: ca.crt}]
    optional: {{ last . }}
{{- end }}
{{- end }}

{{/* Takes (list $ OPTIONAL). */}}
{{- define "corgi.adminVolume" -}}
{{- $optional := last . }}
{{- with include "corgi.adminSecret" (first .) }}
- name: admin
  secret:
    secretName: {{ quote . }}
    defaultMode: 0440
    optional: {{ $optional }}
{{- end }}
{{- end }}

{{/* The configuration of a node, for the server and the restore. `config` overrides the chart's keys. */}}
{{- define "corgi.nodeEnv" -}}
{{- $wildcard := include "corgi.wildcard" . }}
{{- $keys := dict "data" "/var/lib/corgi/data" "log_format" "json" }}
{{- $_ := set $keys "cluster_id" (required "clusterId is required" .Values.clusterId | toString) }}
{{- $_ = set $keys "listen" (printf "%s:7450" $wildcard) }}
{{- $_ = set $keys "metrics_listen" (printf "%s:9450" $wildcard) }}
{{- with include "corgi.kafkaListen" . }}{{ $_ = set $keys "kafka_listen" . }}{{ end }}
{{- with (.Values.objectStore).location }}{{ $_ = set $keys "object_store" . }}{{ end }}
{{- if .Values.insecure }}
{{- $_ = set $keys "listen_without_authentication" "allow anyone to read and write" }}
{{- else }}
{{- $stem := ternary "/etc/corgi/tls" "/etc/corgi/node-$(CORGI_NODE)" (not (include "corgi.fixed" .)) }}
{{- $_ = merge $keys (dict "tls_ca" "/etc/corgi/ca.crt" "tls_cert" (print $stem ".crt") "tls_key" (print $stem ".key")) }}
{{- $_ = merge $keys (dict "authentication" "required" "first_admin" .Values.admin.name) }}
{{- end }}
{{- with include "corgi.identityProviders" . | fromJsonArray }}{{ $_ = set $keys "identity_providers" . }}{{ end }}
{{- range $key, $value := .Values.config }}{{ $_ = set $keys (lower $key) $value }}{{ end -}}
- name: CORGI_NODE
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
{{- if not (hasKey $keys "members") }}
- name: CORGI_MEMBERS
  valueFrom:
    configMapKeyRef: {name: {{ .Release.Name }}, key: members}
{{- end }}
{{- range $key, $value := $keys }}
- {name: CORGI_{{ upper $key }}, value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}}
{{- end }}
{{- end }}

{{/* A line for each unknown value. It takes the names of each group, the prefix of one group, and its values. */}}
{{- define "corgi.unknownValues" -}}
{{- $names := index . 0 }}
{{- $prefix := index . 1 }}
{{- range $name, $value := index . 2 }}
{{- $group := printf "%s%s." $prefix $name }}
{{- if not (has $name (get $names $prefix)) }}
  {{ $prefix }}{{ $name }}
{{- else if and (hasKey $names $group) (kindIs "map" $value) }}
{{- include "corgi.unknownValues" (list $names $group $value) }}
{{- end }}
{{- end }}
{{- end }}
