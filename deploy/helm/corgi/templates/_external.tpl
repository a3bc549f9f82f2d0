{{/* The port of the Kafka listener "external" inside a pod. */}}
{{- define "corgi.externalKafkaTarget" -}}19092{{- end }}

{{/* The values of `external`, as a JSON object. It is empty without a host, and lacks the port of a protocol that is off. */}}
{{- define "corgi.external" -}}
{{- $found := dict }}
{{- with .Values.external }}{{ if .host }}
{{- $found = dict "host" .host "portStep" (int .portStep) }}
{{- if include "corgi.fixed" $ }}{{ fail "external.host cannot be combined with config.members or config.tls_cert" }}{{ end }}
{{- if not (or (contains "{pod}" .host) $found.portStep) }}
{{- fail "each pod needs its own address: write {pod} for its number in external.host, or set external.portStep" }}
{{- end }}
{{- if dig "sdk" true . }}{{ $_ := set $found "port" (.port | default 7450 | int) }}{{ end }}
{{- if and (dig "kafka" true .) (include "corgi.internalKafkaListen" $) }}
{{- $_ := set $found "kafkaPort" (.kafkaPort | default 9092 | int) }}
{{- end }}
{{- if not (or $found.port $found.kafkaPort) }}{{ fail "external.host needs external.sdk or external.kafka" }}{{ end }}
{{- end }}{{ end }}
{{- toJson $found }}
{{- end }}

{{/* Takes (list $ NUMBER), and returns the same object with the host and the ports of one pod. */}}
{{- define "corgi.externalOfPod" -}}
{{- $found := include "corgi.external" (first .) | fromJson }}
{{- $number := last . }}
{{- if $found }}
{{- $_ := set $found "host" (replace "{pod}" (toString $number) $found.host) }}
{{- range $key, $port := pick $found "port" "kafkaPort" }}
{{- $_ = set $found $key (add $port (mul (sub $number 1) $found.portStep)) }}
{{- end }}
{{- end }}
{{- toJson $found }}
{{- end }}
