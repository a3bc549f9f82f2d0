{{- if include "corgi.external" . | fromJson }}
{{- $settings := .Values.external }}
{{- $type := $settings.type | default "LoadBalancer" }}
{{- range $number := untilStep 1 (add1 .Values.nodes | int) 1 }}
{{- $pod := printf "%s-%d" $.Release.Name $number }}
{{- $external := include "corgi.externalOfPod" (list $ $number) | fromJson }}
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
