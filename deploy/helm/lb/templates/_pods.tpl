{{/* The parts of pods and containers that the agent and the hooks share. */}}

{{- define "lb.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{- define "lb.env" -}}
env:
  - name: POD_IP
    valueFrom: { fieldRef: { fieldPath: status.podIP } }
  {{- with .Values.env }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{- define "lb.placement" -}}
enableServiceLinks: false
nodeSelector: {{ merge (dict) .Values.nodeSelector (dict "kubernetes.io/os" "linux") | toJson }}
{{- range $key := list "imagePullSecrets" "affinity" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* A pod that passes the Pod Security Standard `restricted`. */}}
{{- define "lb.restrictedPod" -}}
{{ include "lb.placement" . }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "lb.restrictedContainer" -}}
{{ include "lb.image" . }}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }
  readOnlyRootFilesystem: true
{{- end }}

{{/* A pod on each node, with access to the node's kernel. docs/guides/kubernetes.md has the reasons. */}}
{{- define "lb.nodePod" -}}
{{ include "lb.placement" . }}
tolerations: {{ .Values.tolerations | default (list (dict "operator" "Exists")) | toJson }}
priorityClassName: {{ .Values.priorityClassName | default "system-node-critical" | quote }}
hostNetwork: true
hostPID: true
dnsPolicy: ClusterFirstWithHostNet
{{- end }}

{{- define "lb.nodeContainer" -}}
{{ include "lb.image" . }}
securityContext:
  capabilities: { drop: [ALL], add: [BPF, NET_ADMIN, NET_RAW, PERFMON, SYS_ADMIN, SYS_PTRACE] }
  appArmorProfile: { type: Unconfined }
  seccompProfile: { type: Unconfined }
  readOnlyRootFilesystem: true
{{- end }}

{{- define "lb.nodeMounts" -}}
- { name: state, mountPath: /run/lb }
- { name: stored-state, mountPath: /var/lib/lb }
- { name: bpffs, mountPath: /sys/fs/bpf }
- { name: cgroups, mountPath: /host/cgroup, readOnly: true }
{{- end }}

{{- define "lb.nodeVolumes" -}}
- { name: state, hostPath: { path: /run/lb, type: DirectoryOrCreate } }
- { name: stored-state, hostPath: { path: /var/lib/lb, type: DirectoryOrCreate } }
- { name: bpffs, hostPath: { path: /sys/fs/bpf, type: Directory } }
- { name: cgroups, hostPath: { path: /sys/fs/cgroup, type: Directory } }
{{- end }}

{{/* The resources of a hook. A namespace with a quota rejects containers without any. */}}
{{- define "lb.hookResources" -}}
resources: { requests: { cpu: 10m, memory: 32Mi }, limits: { memory: 256Mi } }
{{- end }}

{{/* A volume with the pod's annotation `lb.toml`, so that a hook needs no ConfigMap. */}}
{{- define "lb.annotationVolume" -}}
- name: config
  downwardAPI:
    items: [{ path: lb.toml, fieldRef: { fieldPath: "metadata.annotations['lb.toml']" } }]
{{- end }}
