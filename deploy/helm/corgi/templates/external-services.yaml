{{- if include "corgi.external" . | fromJson }}
{{- $settings := .Values.external }}
{{- $type := $settings.type | default "LoadBalancer" }}
{{- $taken := list }}
{{- range $number := untilStep 1 (add1 .Values.nodes | int) 1 }}
{{- $pod := printf "%s-%d" $.Release.Name $number }}
{{- $external := include "corgi.externalOfPod" (list $ $number) | fromJson }}
{{- /* The API server would refuse these only after Helm has updated the ConfigMap. */}}
{{- range $key, $port := pick $external "port" "kafkaPort" }}
{{- $address := printf "%s:%d" (ternary "any machine" $external.host (eq $type "NodePort")) (int $port) }}
{{- if has $address $taken }}{{ fail (printf "external: %s would be used twice; change port, kafkaPort or portStep" $address) }}{{ end }}
{{- $taken = append $taken $address }}
{{- if gt (int $port) 65535 }}{{ fail (printf "external.%s: pod %s would get port %d" $key $pod (int $port)) }}{{ end }}
{{- if and (eq $type "NodePort") (or (lt (int $port) 30000) (gt (int $port) 32767)) (not ($.Values.jobs).skipChecks) }}
{{- fail (printf "external.%s: node ports are 30000 to 32767, not %d; if your cluster has another range, set jobs.skipChecks" $key (int $port)) }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}-external
  labels: {{ include "corgi.labels" (list $ (include "corgi.componentSelector" (list $ "external"))) }}
  {{- with $settings.annotations }}
  annotations: {{ toJson . | replace "{pod}" (toString $number) }}
  {{- end }}
spec:
  type: {{ $type }}
  publishNotReadyAddresses: true  # a Kafka client must reach the leader, also while it is not ready
  {{- if and $settings.sourceRanges (eq $type "LoadBalancer") }}
  loadBalancerSourceRanges: {{ toJson $settings.sourceRanges }}
  {{- end }}
  selector:
    {{- include "corgi.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    {{- $targets := dict "native" 7450 "kafka" (include "corgi.externalKafkaTarget" $) }}
    {{- range $name, $port := dict "native" $external.port "kafka" $external.kafkaPort }}{{ if $port }}
    - name: {{ $name }}
      port: {{ int $port }}
      targetPort: {{ get $targets $name }}
      {{- if eq $type "NodePort" }}
      nodePort: {{ int $port }}
      {{- end }}
    {{- end }}{{ end }}
{{- end }}
{{- end }}
