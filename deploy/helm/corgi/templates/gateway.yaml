{{- with .Values.gateway }}{{ if .enabled }}
{{- $name := printf "%s-gateway" $.Release.Name }}
{{- $selector := include "corgi.componentSelector" (list $ "gateway") }}
{{- $ingress := .ingress | default dict }}
{{- $https := (.tls).secretName }}
{{- $keys := include "corgi.gatewayKeysSecret" $ }}
{{- $scheme := ternary "HTTP" "HTTPS" (not $https) }}
{{- if not (or $https $ingress.enabled .behindProxy) }}
{{- fail "the gateway needs TLS: set gateway.ingress.enabled, gateway.tls.secretName or gateway.behindProxy" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{ include "corgi.labels" (list $ $selector) }}
spec:
  replicas: {{ dig "replicas" 1 . }}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata: {{- include "corgi.podMetadata" (list $ . $selector) | nindent 6 }}
    spec:
      {{- include "corgi.pod" (list $ . $selector) | nindent 6 }}
      containers:
        - name: gateway
          args:
            - gateway
            - "--listen={{ include "corgi.wildcard" $ }}:7480"
            - --log-format=json
            {{- if $https }}
            - --https-cert=/etc/corgi-https/tls.crt
            - --https-key=/etc/corgi-https/tls.key
            {{- else }}
            - --behind-proxy
            {{- end }}
            {{- range include "corgi.serviceNames" (list $ $name) | fromJsonArray }}
            - --allow-host={{ . }}
            {{- end }}
            {{- if $ingress.enabled }}
            - --allow-host={{ required "gateway.ingress.host is required" $ingress.host }}
            {{- with $ingress.path | default "/" | trimSuffix "/" }}
            - --root-path={{ . }}
            {{- end }}
            {{- end }}
            {{- if .allowAnonymous }}
            - --allow-anonymous
            {{- end }}
            {{- if $keys }}
            - --gateway-keys=/etc/corgi-gateway/gateway.keys
            {{- end }}
            {{- if $.Values.storage.encrypted }}
            - --encrypted-disks
            {{- end }}
            {{- include "corgi.signInArgs" $ | nindent 12 }}
            {{- range .extraArgs }}
            - {{ quote . }}
            {{- end }}
          {{- include "corgi.container" (list $ .) | nindent 10 }}
          env: {{- include "corgi.clientEnv" $ | nindent 12 }}
          volumeMounts:
            {{- if not $.Values.insecure }}
            - {name: tls, mountPath: /etc/corgi, readOnly: true}
            {{- end }}
            {{- if $https }}
            - {name: https, mountPath: /etc/corgi-https, readOnly: true}
            {{- end }}
            {{- if $keys }}
            - {name: keys, mountPath: /etc/corgi-gateway, readOnly: true}
            {{- end }}
            {{- if (.signIn).secretName }}
            - {name: sign-in, mountPath: /etc/corgi-sign-in, readOnly: true}
            {{- end }}
            {{- include "corgi.identityCaMount" $ | nindent 12 }}
            {{- include "corgi.items" .extraVolumeMounts | nindent 12 }}
          ports:
            - {name: {{ lower $scheme }}, containerPort: 7480}
          startupProbe:
            httpGet: {path: /livez, port: 7480, scheme: {{ $scheme }}}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: 7480, scheme: {{ $scheme }}}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /livez, port: 7480, scheme: {{ $scheme }}}
            timeoutSeconds: 5
      volumes:
        {{- include "corgi.caVolume" (list $ false) | nindent 8 }}
        {{- if $https }}
        - name: https
          secret:
            secretName: {{ quote $https }}
            defaultMode: 0440
        {{- end }}
        {{- if $keys }}
        - name: keys
          secret:
            secretName: {{ quote $keys }}
            defaultMode: 0440
        {{- end }}
        {{- with (.signIn).secretName }}
        - name: sign-in
          secret:
            secretName: {{ quote . }}
            items: [{key: client-secret, path: client-secret}]
            defaultMode: 0440
        {{- end }}
        {{- include "corgi.identityCaVolume" $ | nindent 8 }}
        {{- include "corgi.items" .extraVolumes | nindent 8 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ include "corgi.labels" (list $ $selector) }}
  {{- with (.service).annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ (.service).type | default "ClusterIP" }}
  selector: {{- $selector | nindent 4 }}
  ports:
    - {name: {{ lower $scheme }}, appProtocol: {{ lower $scheme }}, port: 7480}
{{- if $ingress.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  labels: {{ include "corgi.labels" (list $ $selector) }}
  {{- with $ingress.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: [{{ quote $ingress.host }}]
      {{- with $ingress.tlsSecretName }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    - host: {{ quote $ingress.host }}
      http:
        paths:
          - path: {{ $ingress.path | default "/" | quote }}
            pathType: Prefix
            backend:
              service:
                name: {{ $name }}
                port: {number: 7480}
{{- end }}
{{- end }}{{ end }}
