{{- $jobs := .Values.jobs | default dict }}
{{- $hooks := dict "before-upgrade" "pre-upgrade,pre-rollback" }}
{{- if or .Values.insecure (include "corgi.adminSecret" .) }}
{{- $_ := set $hooks "after-upgrade" "post-upgrade,post-rollback" }}
{{- end }}
{{- if include "corgi.fixed" . }}{{ $hooks = dict }}{{ end }}
{{- range $command, $events := $hooks }}
{{- $selector := include "corgi.componentSelector" (list $ "upgrade") }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name | trunc 48 | trimSuffix "-" }}-{{ $command }}
  labels: {{- $selector | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  template:
    metadata:
      labels: {{- $selector | nindent 8 }}
      {{- with $jobs.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- /* The Jobs follow the nodes by default, because an upgrade waits for them. */}}
      {{- $placement := merge (deepCopy $jobs) (pick $.Values "nodeSelector" "tolerations") }}
      {{- include "corgi.pod" (list $ $placement $selector) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: {{ $command }}
          args:
            - kubernetes
            - {{ $command }}
            - --service={{ include "corgi.service" $ }}
            - --nodes={{ $.Values.nodes }}
            - --timeout={{ $jobs.timeout | default "1h" }}
          {{- include "corgi.container" (list $ $jobs) | nindent 10 }}
          env:
            {{- if not $.Values.insecure }}
            - {name: CORGI_CA_FILE, value: /etc/corgi/ca.crt}
            {{- end }}
            {{- include "corgi.adminEnv" $ | nindent 12 }}
          volumeMounts: {{- include "corgi.adminMounts" $ | nindent 12 }}
      {{- /* The first hook can run before the Secrets exist. */}}
      volumes:
        {{- include "corgi.caVolume" (list $ (eq $command "before-upgrade")) | nindent 8 }}
        {{- include "corgi.adminVolume" (list $ (eq $command "before-upgrade")) | nindent 8 }}
{{- end }}
