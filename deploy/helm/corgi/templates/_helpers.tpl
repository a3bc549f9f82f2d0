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

{{/* Takes (list $ SELECTOR): the labels of a resource. A selector's labels cannot be overridden. */}}
{{- define "corgi.labels" -}}
{{- merge (last . | fromYaml) ((first .).Values.labels | default dict) | toJson }}
{{- end }}

{{/* Takes (list $ SETTINGS SELECTOR): the metadata of a pod. */}}
{{- define "corgi.podMetadata" -}}
{{- $settings := index . 1 -}}
labels: {{ merge (last . | fromYaml) ($settings.podLabels | default dict) ((first .).Values.labels | default dict) | toJson }}
{{- with $settings.podAnnotations }}
annotations: {{ toJson . }}
{{- end }}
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
{{- include "corgi.internalKafkaListen" . }}
{{- with (include "corgi.external" . | fromJson).kafkaPort }},external={{ include "corgi.wildcard" $ }}:{{ include "corgi.externalKafkaTarget" $ }}{{ end }}
{{- end }}

{{- define "corgi.internalKafkaListen" -}}
{{- $kafka := .Values.kafka | default dict }}
{{- if hasKey .Values.config "kafka_listen" }}{{ .Values.config.kafka_listen }}
{{- else if and $kafka.enabled (not (hasKey .Values.config "members")) }}{{ include "corgi.wildcard" . }}:{{ int $kafka.port }}
{{- end }}
{{- end }}

{{/* The nodes' ports, as a JSON object by name. */}}
{{- define "corgi.ports" -}}
{{- $ports := dict "native" 7450 "metrics" 9450 }}
{{- range $index, $listener := compact (splitList "," (nospace (include "corgi.internalKafkaListen" .))) }}
{{- $_ := set $ports (ternary "kafka" (printf "kafka-%d" (add1 $index)) (eq $index 0)) (splitList ":" $listener | last | int) }}
{{- end }}
{{- toJson $ports }}
{{- end }}

{{/* The value of members, as a JSON list. */}}
{{- define "corgi.members" -}}
{{- $members := list }}
{{- $kafka := nospace (include "corgi.internalKafkaListen" .) }}
{{- range $number := untilStep 1 (add1 .Values.nodes | int) 1 }}
{{- $host := printf "%s-%d.%s" $.Release.Name $number (include "corgi.service" $) }}
{{- $listeners := regexReplaceAll `(\[[^]]*\]|[^=,:]+):([0-9]+)` $kafka (printf "%s:${2}" $host) }}
{{- $member := dict "node" $number "address" (printf "%s:7450" $host) "kafka" $listeners }}
{{- $external := include "corgi.externalOfPod" (list $ $number) | fromJson }}
{{- with $external.port }}{{ $_ := set $member "advertised" (printf "%s:%d" $external.host (int .)) }}{{ end }}
{{- with $external.kafkaPort }}{{ $_ := set $member "kafka" (printf "%s,external=%s:%d" $listeners $external.host (int .)) }}{{ end }}
{{- $members = append $members $member }}
{{- end }}
{{- toJson $members }}
{{- end }}

{{/* The settings of the Jobs' pods, as a JSON object. They follow the nodes by default, because an upgrade waits for them. */}}
{{- define "corgi.jobSettings" -}}
{{- $inherited := pick .Values "nodeSelector" "tolerations" }}
{{- with (.Values.affinity).nodeAffinity }}{{ $_ := set $inherited "affinity" (dict "nodeAffinity" .) }}{{ end }}
{{- merge (deepCopy (.Values.jobs | default dict)) $inherited | toJson }}
{{- end }}

{{/* A checksum of what makes Kubernetes restart the nodes' pods. */}}
{{- define "corgi.templateChecksum" -}}
{{- pick (include (print .Template.BasePath "/statefulset.yaml") . | fromYaml).spec "template" "updateStrategy" | toJson | sha256sum }}
{{- end }}

{{/* The items of a list, to append to a list in YAML. */}}
{{- define "corgi.items" -}}
{{- range . }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* Takes (list $ SETTINGS SELECTOR): what all pods have in common, and where they are scheduled. */}}
{{- define "corgi.pod" -}}
{{- $ := first . }}
{{- $settings := index . 1 }}
{{- $selector := last . | fromYaml -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
{{- with $.Values.podSecurityContext }}
securityContext: {{ toJson . }}
{{- else }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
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
{{- with $.Values.securityContext }}
securityContext: {{ toJson . }}
{{- else }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}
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
{{- include "corgi.items" .Values.extraEnv }}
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

{{/* The configuration of a pod's node, for the server and the restore. */}}
{{- define "corgi.nodeEnv" -}}
- name: CORGI_NODE
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
{{- if not (hasKey (include "corgi.nodeKeys" . | fromJson) "CORGI_MEMBERS") }}
- name: CORGI_MEMBERS
  valueFrom:
    configMapKeyRef: {name: {{ .Release.Name }}, key: members}
{{- end }}
{{- include "corgi.variables" (include "corgi.nodeKeys" . | fromJson) }}
{{- end }}

{{/* Takes a dictionary of environment variables. */}}
{{- define "corgi.variables" -}}
{{- range $name, $value := . }}
- {name: {{ $name }}, value: {{ quote $value }}}
{{- end }}
{{- end }}

{{/* The variables that all nodes have in common, as a JSON object. `config` overrides the chart's keys. */}}
{{- define "corgi.nodeKeys" -}}
{{- $wildcard := include "corgi.wildcard" . }}
{{- $keys := dict "data" "/var/lib/corgi/data" "log_format" "json" }}
{{- $_ := set $keys "cluster_id" (required "clusterId is required" .Values.clusterId | toString) }}
{{- $_ = set $keys "listen" (printf "%s:7450" $wildcard) }}
{{- $_ = set $keys "metrics_listen" (printf "%s:9450" $wildcard) }}
{{- with ternary .Values.dnsCacheSeconds 30 (hasKey .Values "dnsCacheSeconds") | int }}{{ $_ = set $keys "warm_up_ms" (mul 1000 (add . 5)) }}{{ end }}
{{- with (.Values.objectStore).location }}{{ $_ = set $keys "object_store" . }}{{ end }}
{{- if .Values.insecure }}
{{- $_ = set $keys "listen_without_authentication" "allow anyone to read and write" }}
{{- else }}
{{- $stem := ternary "/etc/corgi/tls" "/etc/corgi/node-$(CORGI_NODE)" (not (include "corgi.fixed" .)) }}
{{- $_ = merge $keys (dict "tls_ca" "/etc/corgi/ca.crt" "tls_cert" (print $stem ".crt") "tls_key" (print $stem ".key")) }}
{{- $_ = merge $keys (dict "authentication" "required" "first_admin" .Values.admin.name) }}
{{- end }}
{{- with include "corgi.identityProviders" . | fromJsonArray }}{{ $_ = set $keys "identity_providers" . }}{{ end }}
{{- range $key, $value := .Values.config }}{{ $_ = set $keys (lower $key) $value }}{{ end }}
{{- with include "corgi.kafkaListen" . }}{{ $_ = set $keys "kafka_listen" . }}{{ end }}
{{- $variables := dict }}
{{- range $key, $value := $keys }}
{{- $_ = set $variables (print "CORGI_" (upper $key)) (ternary $value (toJson $value) (kindIs "string" $value)) }}
{{- end }}
{{- toJson $variables }}
{{- end }}

{{/* The variables with which a node reaches its object store. */}}
{{- define "corgi.objectStoreEnv" -}}
{{- with (.Values.objectStore).endpoint }}
- {name: AWS_ENDPOINT_URL, value: {{ quote . }}}
{{- end }}
{{- with (.Values.objectStore).region }}
- {name: AWS_REGION, value: {{ quote . }}}
{{- end }}
{{- end }}

{{/* A line for each unknown value. It fails for one that resembles a known one.
It takes the names of each group, the prefix of one group, and its values. */}}
{{- define "corgi.unknownValues" -}}
{{- $names := index . 0 }}
{{- $prefix := index . 1 }}
{{- range $name, $value := index . 2 }}
{{- $group := printf "%s%s." $prefix $name }}
{{- if not (has $name (get $names $prefix)) }}
{{- range get $names $prefix }}
{{- if include "corgi.resembles" (list $name .) }}
{{- fail (printf "the chart has no value %s%s; did you mean %s%s?" $prefix $name $prefix .) }}
{{- end }}
{{- end }}
  {{ $prefix }}{{ $name }}
{{- else if and (hasKey $names $group) (kindIs "map" $value) }}
{{- include "corgi.unknownValues" (list $names $group $value) }}
{{- end }}
{{- end }}
{{- end }}

{{/*
"true" if two names are equal apart from case, separators, the order of their letters, and one letter in each. Short names must
share their first letter.
*/}}
{{- define "corgi.resembles" -}}
{{- $forms := list }}
{{- range . }}
{{- $name := regexReplaceAll "[^a-z0-9]" (lower .) "" }}
{{- $start := ternary (substr 0 1 $name) "" (lt (len $name) 6) }}
{{- $own := list (print "~" (splitList "" $name | sortAlpha | join "")) (print (substr 0 1 $name) ":" $name) (print ":" $name) }}
{{- range $at := until (len $name) }}
{{- $own = append $own (print $start ":" (substr 0 $at $name) (substr (add1 $at | int) (len $name) $name)) }}
{{- end }}
{{- $forms = append $forms $own }}
{{- end }}
{{- range first $forms }}
{{- if has . (last $forms) }}true{{ end }}
{{- end }}
{{- end }}
