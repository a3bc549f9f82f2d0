{{- $jobs := include "corgi.jobSettings" . | fromJson }}
{{- $fixed := include "corgi.fixed" . }}
{{- $hooks := dict "before-upgrade" "pre-upgrade,pre-rollback" }}
{{- if and (not $fixed) (or .Values.insecure (include "corgi.adminSecret" .)) }}
{{- $_ := set $hooks "after-upgrade" "post-upgrade,post-rollback" }}
{{- end }}
{{- range $command, $events := $hooks }}
{{- $selector := include "corgi.componentSelector" (list $ "upgrade") }}
{{- $isFirst := eq $command "before-upgrade" }}
{{- $checks := and $isFirst (not $jobs.skipChecks) }}
{{- /* cert-manager issues the certificate for the new values only after this hook. */}}
{{- $checksCertificates := and $checks (not $.Values.insecure) (not $.Values.tls.issuerRef) }}
{{- $files := dict "volumes" ($jobs.extraVolumes | default list) "mounts" ($jobs.extraVolumeMounts | default list) }}
{{- if $checks }}{{ $files = include "corgi.withNodeFiles" (list $ $files) | fromJson }}{{ end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name | trunc 48 | trimSuffix "-" }}-{{ $command }}
  labels: {{ include "corgi.labels" (list $ $selector) }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed,hook-succeeded
spec:
  backoffLimit: 1
  # Only a pod that was stopped or killed is repeated.
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {operator: NotIn, values: [137, 143]}
  template:
    metadata: {{- include "corgi.podMetadata" (list $ $jobs $selector) | nindent 6 }}
    spec:
      {{- include "corgi.pod" (list $ $jobs $selector) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: {{ $command }}
          args:
            - kubernetes
            - {{ $command }}
            - --service={{ include "corgi.service" $ }}
            - --nodes={{ $.Values.nodes }}
            - --timeout={{ $jobs.timeout | default "1h" }}
            {{- if $checks }}
            - --check-config
            - --template={{ include "corgi.templateChecksum" $ }}
            - --running-template=$(RUNNING_TEMPLATE)
            {{- end }}
            {{- if $checksCertificates }}
            - --check-certificates
            {{- end }}
            {{- if and $isFirst (or $jobs.skipChecks (eq (toString $.Values.updateStrategy) "OnDelete")) }}
            - --no-check-pods
            {{- end }}
            {{- if and $isFirst $jobs.skipChecks }}
            - --no-check-login
            {{- end }}
            {{- if $fixed }}
            - --fixed-members
            {{- end }}
          {{- include "corgi.container" (list $ $jobs) | nindent 10 }}
          {{- if and $checks ($.Values.objectStore).secretName }}
          envFrom:
            - secretRef: {name: {{ quote $.Values.objectStore.secretName }}, optional: true}
          {{- end }}
          env:
            {{- if $checks }}
            {{- /* The ConfigMap is still that of the running release. */}}
            - name: RUNNING_TEMPLATE
              valueFrom:
                configMapKeyRef: {name: {{ $.Release.Name }}, key: template, optional: true}
            - {name: CORGI_NODE, value: "1"}
            {{- $variables := merge (include "corgi.nodeKeys" $ | fromJson) (dict "CORGI_MEMBERS" (include "corgi.members" $)) }}
            {{- include "corgi.variables" $variables | nindent 12 }}
            {{- include "corgi.objectStoreEnv" $ | nindent 12 }}
            {{- end }}
            {{- if not $.Values.insecure }}
            - {name: CORGI_CA_FILE, value: /etc/corgi/ca.crt}
            {{- end }}
            {{- include "corgi.adminEnv" $ | nindent 12 }}
          volumeMounts:
            {{- include "corgi.adminMounts" $ | nindent 12 }}
            {{- include "corgi.items" $files.mounts | nindent 12 }}
      {{- /* The first hook can run before the Secrets exist. */}}
      volumes:
        {{- if $checksCertificates }}
        - name: tls
          secret:
            secretName: {{ include "corgi.tlsSecret" $ | quote }}
            defaultMode: 0440
            optional: true
        {{- else }}
        {{- include "corgi.caVolume" (list $ $isFirst) | nindent 8 }}
        {{- end }}
        {{- include "corgi.adminVolume" (list $ $isFirst) | nindent 8 }}
        {{- include "corgi.items" $files.volumes | nindent 8 }}
{{- end }}

{{/*
Takes (list $ FILES), and adds the nodes' extra volumes that hold files which the configuration may name. Other kinds,
such as a claim, may be bound to a node's machine or ServiceAccount.
*/}}
{{- define "corgi.withNodeFiles" -}}
{{- $ := first . }}
{{- $volumes := (last .).volumes }}
{{- $mounts := (last .).mounts }}
{{- $taken := list }}
{{- range $volumes }}{{ $taken = append $taken .name }}{{ end }}
{{- range $volume := deepCopy ($.Values.extraVolumes | default list) }}
{{- if and (pick $volume "secret" "configMap" "projected") (not (has $volume.name $taken)) }}
{{- range pick $volume "secret" "configMap" }}{{ $_ := set . "optional" true }}{{ end }}
{{- $volumes = append $volumes $volume }}
{{- range $.Values.extraVolumeMounts }}{{ if eq .name $volume.name }}{{ $mounts = append $mounts . }}{{ end }}{{ end }}
{{- end }}
{{- end }}
{{- dict "volumes" $volumes "mounts" $mounts | toJson }}
{{- end }}
