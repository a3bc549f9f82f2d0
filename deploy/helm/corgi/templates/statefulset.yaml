{{- if or (lt (int .Values.nodes) 1) (gt (int .Values.nodes) 9) }}{{ fail "nodes must be 1 to 9" }}{{ end }}
{{- $scheme := ternary "HTTP" "HTTPS" .Values.insecure }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "corgi.selector" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.nodes }}
  ordinals:
    start: 1  # a pod's ordinal is its node id
  podManagementPolicy: Parallel  # no node is ready before a majority runs
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "corgi.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "corgi.selector" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      {{- if .Values.requireSeparateMachines }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "corgi.selector" . | nindent 18 }}
      {{- end }}
      {{- with .Values.restore }}{{ if .location }}
      initContainers:
        - name: restore
          args: [backup, restore, {{ quote .location }}, --id, {{ required "restore.id is required" .id | quote }}, --if-empty]
          {{- if .secretName }}
          envFrom:
            - secretRef: {name: {{ quote .secretName }}}
          {{- end }}
          {{- include "corgi.container" $ | nindent 10 }}
      {{- end }}{{ end }}
      containers:
        - name: corgi
          args: [server, --bootstrap-if-empty]
          {{- include "corgi.container" . | nindent 10 }}
          ports:
            - {name: native, containerPort: 7450}
            - {name: metrics, containerPort: 9450}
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
      {{- if not .Values.insecure }}
      volumes:
        - name: tls
          secret:
            secretName: {{ required "set tls.secretName, or insecure=true" .Values.tls.secretName | quote }}
            defaultMode: 0440
      {{- end }}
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
