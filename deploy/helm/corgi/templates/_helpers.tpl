{{- define "corgi.selector" -}}
app.kubernetes.io/name: corgi
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "corgi.members" -}}
{{- $members := list }}
{{- range $node := untilStep 1 (add1 .Values.nodes | int) 1 }}
{{- $host := printf "%s-%d.%s.%s.svc.%s" $.Release.Name $node $.Release.Name $.Release.Namespace $.Values.clusterDomain }}
{{- $members = append $members (printf "%d=%s:7450" $node $host) }}
{{- end }}
{{- join "," $members }}
{{- end }}

{{/* What the node and the restore have in common. */}}
{{- define "corgi.container" -}}
image: {{ .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
resources: {{- toYaml .Values.resources | nindent 2 }}
volumeMounts:
  - {name: data, mountPath: /var/lib/corgi}
  {{- if not .Values.insecure }}
  - {name: tls, mountPath: /etc/corgi, readOnly: true}
  {{- end }}
env:
  - name: CORGI_NODE
    valueFrom:
      fieldRef:
        fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
  - {name: CORGI_CLUSTER_ID, value: {{ required "clusterId is required" .Values.clusterId | quote }}}
  - {name: CORGI_MEMBERS, value: {{ include "corgi.members" . | quote }}}
  - {name: CORGI_DATA, value: /var/lib/corgi/data}
  - {name: CORGI_LISTEN, value: "0.0.0.0:7450"}
  - {name: CORGI_METRICS_LISTEN, value: "0.0.0.0:9450"}
  - {name: CORGI_LOG_FORMAT, value: json}
  {{- if .Values.insecure }}
  - {name: CORGI_LISTEN_WITHOUT_AUTHENTICATION, value: allow anyone to read and write}
  {{- else }}
  - {name: CORGI_TLS_CA, value: /etc/corgi/ca.crt}
  - {name: CORGI_TLS_CERT, value: "/etc/corgi/node-$(CORGI_NODE).crt"}
  - {name: CORGI_TLS_KEY, value: "/etc/corgi/node-$(CORGI_NODE).key"}
  - {name: CORGI_AUTHENTICATION, value: required}
  - {name: CORGI_FIRST_ADMIN, value: {{ .Values.admin.name | quote }}}
  {{- end }}
  {{- range $key, $value := .Values.config }}
  - {name: CORGI_{{ upper $key }}, value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}}
  {{- end }}
{{- end }}
