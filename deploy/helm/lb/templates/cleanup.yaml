{{- /*
An agent that stops leaves its programs in the kernel, because it cannot distinguish an update from
a removal. So after `helm uninstall`, a second DaemonSet cleans up each node.
Helm does not wait for a DaemonSet, so a job does. The image has no kubectl: the job asks the API
server with an HTTPS health check of lb.
*/}}
{{- if eq .Values.kind "DaemonSet" }}
{{- $name := printf "%s-cleanup" (include "lb.name" .) }}
{{- $hook := dict "helm.sh/hook" "post-delete" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := include "lb.metadata" (list . "-cleanup") | fromYaml | merge (dict "annotations" $hook) }}
{{- $labels := set (include "lb.selector" . | fromYaml) "app.kubernetes.io/component" "cleanup" }}
{{- $account := "/var/run/secrets/kubernetes.io/serviceaccount" }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {{ toJson $metadata }}
spec:
  selector: { matchLabels: {{ toJson $labels }} }
  template:
    metadata: { labels: {{ toJson $labels }} }
    spec:
      {{- include "lb.nodePod" . | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      initContainers:
        - name: detach
          {{- include "lb.nodeContainer" . | nindent 10 }}
          {{- include "lb.hookResources" . | nindent 10 }}
          # `lb detach` fails as long as the agent runs.
          command: [sh, -ec, "until lb detach; do sleep 1; done; rm -rf /run/lb/* /run/lb/.[!.]* /var/lib/lb/*"]
          volumeMounts: {{- include "lb.nodeMounts" . | nindent 12 }}
      containers:
        - name: done
          {{- include "lb.restrictedContainer" . | nindent 10 }}
          {{- include "lb.hookResources" . | nindent 10 }}
          command: [sleep, inf]
      volumes: {{- include "lb.nodeVolumes" . | nindent 8 }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{ toJson $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ toJson $metadata }}
rules:
  - { apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ quote $name }}], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ toJson $metadata }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ quote $name }} }
subjects: [{ kind: ServiceAccount, name: {{ quote $name }}, namespace: {{ quote .Release.Namespace }} }]
---
apiVersion: batch/v1
kind: Job
metadata: {{ dict "annotations" (dict "helm.sh/hook-weight" "1" "helm.sh/hook-output-log-policy" "hook-failed") | mergeOverwrite (deepCopy $metadata) | toJson }}
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 600
  template:
    metadata:
      labels: { sidecar.istio.io/inject: "false" }
      annotations:
        lb.toml: |
          hook = "none"
          web = { listen = "none" }
          service.clean = { listen = "127.0.0.1:5000", pool = "api", route = "any" }

          [pool.api]
          server = ["${env:KUBERNETES_SERVICE_HOST}:${env:KUBERNETES_SERVICE_PORT}"]

          [pool.api.check]
          type = "https"
          timeout = "10s"
          rise = 1
          tls = { ca_file = "{{ $account }}/ca.crt" }
          headers = { Authorization = { file = "{{ $account }}/token", prefix = "Bearer " } }
          path = "/apis/apps/v1/namespaces/{{ .Release.Namespace }}/daemonsets/{{ $name }}"
          # numberAvailable is absent until a pod is available.
          json = { pointer = "/status/numberAvailable", same_as = "/status/desiredNumberScheduled" }
    spec:
      {{- include "lb.restrictedPod" . | nindent 6 }}
      restartPolicy: Never
      serviceAccountName: {{ quote $name }}
      containers:
        - name: wait
          {{- include "lb.restrictedContainer" . | nindent 10 }}
          {{- include "lb.hookResources" . | nindent 10 }}
          command: [sh, -c]
          args:
            - |
              lb run &
              timeout 240 sh -c 'until lb ready --service clean 2> /dev/null; do sleep 1; done' && exit
              echo "Some nodes were not cleaned up, for example because they are down. A reboot also removes lb."
              exit 1
          volumeMounts:
            - { name: config, mountPath: /etc/lb }
            - { name: state, mountPath: /run/lb }
      volumes: {{- include "lb.annotationVolume" . | nindent 8 }}
        - { name: state, emptyDir: {} }
{{- end }}
