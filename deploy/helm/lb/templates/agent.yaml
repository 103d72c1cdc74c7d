{{- $onNodes := eq .Values.kind "DaemonSet" -}}
{{- $annotations := dict -}}
{{- if not .Values.podMonitor.enabled -}}
  {{- $annotations = dict "prometheus.io/scrape" "true" "prometheus.io/port" (int .Values.webPort | toString) -}}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "lb.metadata" (list . "") | nindent 2 }}
data: {{- dict "lb.toml" (include "lb.config" .) | toYaml | nindent 2 }}
---
apiVersion: apps/v1
kind: {{ .Values.kind }}
metadata: {{- include "lb.metadata" (list . "") | nindent 2 }}
spec:
  {{- if $onNodes }}
  updateStrategy:
    rollingUpdate: { maxUnavailable: 10% }
  {{- else }}
  replicas: {{ int .Values.replicas }}
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  {{- end }}
  selector:
    matchLabels: {{- include "lb.selector" . | nindent 6 }}
  template:
    # There is no checksum of the ConfigMap: the agent reloads it, and keeps its connections.
    metadata:
      labels: {{ merge (include "lb.selector" . | fromYaml) .Values.podLabels | toJson }}
      annotations: {{ merge (dict) .Values.podAnnotations $annotations | toJson }}
    spec:
      serviceAccountName: {{ include "lb.name" . | quote }}
      {{- if $onNodes }}
      {{- include "lb.nodePod" . | nindent 6 }}
      {{- else }}
      {{- include "lb.restrictedPod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ add .Values.shutdownSeconds 20 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "lb.selector" . | nindent 14 }}
      {{- end }}
      containers:
        - name: lb
          {{- if $onNodes }}
          {{- include "lb.nodeContainer" . | nindent 10 }}
          # The services continue while the pod is replaced. cleanup.yaml detaches them.
          args: [run, --watch-config, --on-stop, leave]
          {{- else }}
          {{- include "lb.restrictedContainer" . | nindent 10 }}
          args: [run, --watch-config]
          lifecycle:
            preStop: { sleep: { seconds: {{ int .Values.shutdownSeconds }} } }
          {{- end }}
          {{- include "lb.env" . | nindent 10 }}
          ports:
            - { name: web, containerPort: {{ int .Values.webPort }} }
          startupProbe:
            httpGet: { port: web, path: /healthz }
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: { port: web, path: /healthz }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { port: web, path: /readyz }
            periodSeconds: 3
            timeoutSeconds: 5
          {{- $requests := dict "cpu" "50m" "memory" (ternary "96Mi" "32Mi" $onNodes) }}
          resources: {{ .Values.resources | default (dict "requests" $requests) | toJson }}
          volumeMounts:
            - { name: config, mountPath: /etc/lb, readOnly: true }
            {{- if $onNodes }}
            {{- include "lb.nodeMounts" . | nindent 12 }}
            {{- else }}
            - { name: state, mountPath: /run/lb }
            - { name: stored-state, mountPath: /var/lib/lb }
            {{- end }}
            {{- if .Values.login.secret }}
            - { name: login, mountPath: /etc/lb-login, readOnly: true }
            {{- end }}
            {{- /* Whole directories: with subPath, the kubelet would deliver no renewal. */}}
            {{- range $name, $service := .Values.services }}
            {{- if and $service $service.tlsSecret }}
            - { name: tls-{{ $name }}, mountPath: /etc/lb-tls/{{ $name }}, readOnly: true }
            {{- end }}
            {{- end }}
            {{- with .Values.volumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - { name: config, configMap: { name: {{ include "lb.name" . | quote }} } }
        {{- if $onNodes }}
        {{- include "lb.nodeVolumes" . | nindent 8 }}
        {{- else }}
        - { name: state, emptyDir: {} }
        - { name: stored-state, emptyDir: {} }
        {{- end }}
        {{- with .Values.login.secret }}
        - name: login
          secret:
            secretName: {{ quote . }}
            items: [{ key: {{ quote $.Values.login.key }}, path: password }]
        {{- end }}
        {{- range $name, $service := .Values.services }}
        {{- if and $service $service.tlsSecret }}
        - { name: tls-{{ $name }}, secret: { secretName: {{ quote $service.tlsSecret }} } }
        {{- end }}
        {{- end }}
        {{- with .Values.volumes }}{{ toYaml . | nindent 8 }}{{ end }}
{{- if and (not $onNodes) (gt (int .Values.replicas) 1) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "lb.metadata" (list . "") | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "lb.selector" . | nindent 6 }}
{{- end }}
