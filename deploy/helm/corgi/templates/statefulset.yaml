{{- if or (lt (int .Values.nodes) 1) (gt (int .Values.nodes) 9) }}{{ fail "nodes must be 1 to 9" }}{{ end }}
{{- $scheme := ternary "HTTP" "HTTPS" .Values.insecure }}
{{- $restore := .Values.restore }}
{{- $objects := .Values.objectStore | default dict }}
{{- with $objects.location }}
{{- if not (or (hasPrefix "s3://" .) (and $objects.claimName (regexMatch "^/objects(/|$)" .))) }}
{{- fail "objectStore.location must be s3://BUCKET/PREFIX, or a folder below /objects with objectStore.claimName" }}
{{- end }}
{{- end }}
{{- $settings := deepCopy (omit .Values "global") }}
{{- if .Values.requireSeparateMachines }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "corgi.selector" . | fromYaml)) }}
{{- $terms := append (((.Values.affinity).podAntiAffinity).requiredDuringSchedulingIgnoredDuringExecution | default list) $term }}
{{- $separate := dict "podAntiAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" $terms) }}
{{- $_ := set $settings "affinity" (merge $separate ($settings.affinity | default dict)) }}
{{- end }}
{{- /* A node reads its external address from the ConfigMap when it starts, so a change must restart the pods. */}}
{{- with include "corgi.external" . | fromJson }}
{{- $_ := set $settings "podAnnotations" (merge (dict "corgi/external" (toJson .)) ($settings.podAnnotations | default dict)) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "corgi.labels" (list . (include "corgi.selector" .)) }}
  {{- with .Values.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.nodes }}
  ordinals:
    start: 1  # the ordinal of a founding pod is its node id
  podManagementPolicy: Parallel  # no node is ready before a majority runs
  minReadySeconds: 5
  {{- if eq (toString .Values.updateStrategy) "OnDelete" }}
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  {{- else }}
  {{- /* This is the default. Server-side apply can remove it for OnDelete only if the chart has set it. */}}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  {{- end }}
  selector:
    matchLabels: {{- include "corgi.selector" . | nindent 6 }}
  template:
    metadata: {{- include "corgi.podMetadata" (list . $settings (include "corgi.selector" .)) | nindent 6 }}
    spec:
      {{- include "corgi.pod" (list . $settings (include "corgi.selector" .)) | nindent 6 }}
      {{- with include "corgi.serviceAccount" . }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      terminationGracePeriodSeconds: 30
      {{- if $restore.location }}
      initContainers:
        - name: restore
          args: [backup, restore, {{ quote $restore.location }}, --id, {{ required "restore.id is required" $restore.id | quote }}, --if-empty]
          {{- include "corgi.container" (list . .Values) | nindent 10 }}
          {{- with $restore.secretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            {{- include "corgi.nodeEnv" . | nindent 12 }}
            {{- include "corgi.items" .Values.extraEnv | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/corgi}
            {{- if $restore.claimName }}
            - {name: backups, mountPath: /backups, readOnly: true}
            {{- end }}
            {{- include "corgi.items" .Values.extraVolumeMounts | nindent 12 }}
      {{- end }}
      containers:
        - name: corgi
          {{- if include "corgi.fixed" . }}
          args: [server, --bootstrap-if-empty]
          {{- else }}
          args: [kubernetes, run, --service, {{ include "corgi.service" . }}]
          {{- end }}
          {{- include "corgi.container" (list . .Values) | nindent 10 }}
          {{- with $objects.secretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            {{- include "corgi.nodeEnv" . | nindent 12 }}
            {{- include "corgi.objectStoreEnv" . | nindent 12 }}
            {{- include "corgi.clientEnv" . | nindent 12 }}
            {{- include "corgi.adminEnv" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/corgi}
            {{- if $objects.claimName }}
            - {name: objects, mountPath: /objects}
            {{- end }}
            {{- include "corgi.adminMounts" . | nindent 12 }}
            {{- include "corgi.identityCaMount" . | nindent 12 }}
            {{- include "corgi.apiServerMount" . | nindent 12 }}
            {{- include "corgi.items" .Values.extraVolumeMounts | nindent 12 }}
          ports:
            {{- range $name, $port := include "corgi.ports" . | fromJson }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
            {{- if (include "corgi.external" . | fromJson).kafkaPort }}
            - {name: kafka-external, containerPort: {{ include "corgi.externalKafkaTarget" . }}}
            {{- end }}
          startupProbe:
            httpGet: {path: /livez, port: metrics, scheme: {{ $scheme }}}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: metrics, scheme: {{ $scheme }}}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: metrics, scheme: {{ $scheme }}}
            periodSeconds: 2
      volumes:
        {{- if not .Values.insecure }}
        - name: tls
          secret:
            secretName: {{ include "corgi.tlsSecret" . | quote }}
            defaultMode: 0440
        {{- end }}
        {{- /* optional, so that a node with data starts without it */}}
        {{- include "corgi.adminVolume" (list . true) | nindent 8 }}
        {{- include "corgi.identityCaVolume" . | nindent 8 }}
        {{- include "corgi.apiServerVolume" . | nindent 8 }}
        {{- if and $restore.location $restore.claimName }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote $restore.claimName }}, readOnly: true}
        {{- end }}
        {{- with $objects.claimName }}
        - name: objects
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- include "corgi.items" .Values.extraVolumes | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
