{{- with .Values.backup }}{{ if .schedule }}
{{- $jobs := include "corgi.jobSettings" $ | fromJson }}
{{- $selector := include "corgi.componentSelector" (list $ "backup") }}
{{- $location := required "backup.location is required" .location }}
{{- if not (or $.Values.insecure (include "corgi.adminSecret" $)) }}{{ fail "backups need admin.secretName" }}{{ end }}
{{- if not (or (contains "://" $location) (and .claimName (regexMatch "^/backups(/|$)" $location))) }}
{{- fail "backup.location must be s3://BUCKET/PREFIX, or a folder below /backups with backup.claimName" }}
{{- end }}
{{- $take := concat (list "backup" $location) (toStrings (.extraArgs | default list)) }}
{{- $prune := list "backup" "prune" $location (printf "--keep=%d" (int .keep)) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $.Release.Name }}-backup
  labels: {{ include "corgi.labels" (list $ $selector) }}
spec:
  schedule: {{ quote .schedule }}
  timeZone: {{ .timeZone | default "Etc/UTC" | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata: {{- include "corgi.podMetadata" (list $ $jobs $selector) | nindent 10 }}
        spec:
          {{- include "corgi.pod" (list $ $jobs $selector) | nindent 10 }}
          {{- with include "corgi.serviceAccount" $ }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          restartPolicy: Never
          {{- if int .keep }}
          {{- /* An init container comes first, so old backups are deleted only after a new one has succeeded. */}}
          initContainers:
            - {{ include "corgi.backupContainer" (list $ "backup" $take) | indent 14 | trim }}
          containers:
            - {{ include "corgi.backupContainer" (list $ "prune" $prune) | indent 14 | trim }}
          {{- else }}
          containers:
            - {{ include "corgi.backupContainer" (list $ "backup" $take) | indent 14 | trim }}
          {{- end }}
          volumes:
            {{- include "corgi.caVolume" (list $ false) | nindent 12 }}
            {{- include "corgi.adminVolume" (list $ false) | nindent 12 }}
            {{- with .claimName }}
            - name: backups
              persistentVolumeClaim: {claimName: {{ quote . }}}
            {{- end }}
            {{- include "corgi.items" $jobs.extraVolumes | nindent 12 }}
{{- end }}{{ end }}

{{/* Takes (list $ NAME ARGUMENTS). */}}
{{- define "corgi.backupContainer" -}}
{{- $ := first . -}}
name: {{ index . 1 }}
args: {{ toJson (last .) }}
{{ include "corgi.container" (list $ ($.Values.jobs | default dict)) }}
{{- with $.Values.backup.secretName }}
envFrom:
  - secretRef: {name: {{ quote . }}}
{{- end }}
env:
  {{- include "corgi.clientEnv" $ | nindent 2 }}
  {{- include "corgi.adminEnv" $ | nindent 2 }}
volumeMounts:
  {{- include "corgi.adminMounts" $ | nindent 2 }}
  {{- if $.Values.backup.claimName }}
  - {name: backups, mountPath: /backups}
  {{- end }}
  {{- include "corgi.items" ($.Values.jobs).extraVolumeMounts | nindent 2 }}
{{- end }}
