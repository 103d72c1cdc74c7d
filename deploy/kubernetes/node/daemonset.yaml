# lb on each node, for the pods and programs of this node. It replaces the addresses of services in
# connect(), so that packets do not pass through lb.
apiVersion: v1
kind: Namespace
metadata:
  name: lb
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: lb, namespace: lb }
---
# Each namespace with a Service that lb.toml names needs this Role and its binding.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: lb, namespace: default }
rules:
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: lb, namespace: default }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: lb }
subjects: [{ kind: ServiceAccount, name: lb, namespace: lb }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: lb
  namespace: lb
  labels: { app.kubernetes.io/name: lb }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: lb }
  updateStrategy:
    rollingUpdate: { maxUnavailable: 10% }
  template:
    metadata:
      labels: { app.kubernetes.io/name: lb }
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "8404" }
    spec:
      # The services also work on nodes that are being set up, drained or under pressure.
      priorityClassName: system-node-critical
      tolerations: [{ operator: Exists }]
      serviceAccountName: lb
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # To reset the connections of pods, lb has to find their network namespaces.
      hostPID: true
      containers:
        - name: lb
          image: lb:0.9.0
          securityContext:
            capabilities:
              drop: [ALL]
              # SYS_ADMIN and SYS_PTRACE are for connections in the network namespaces of pods.
              add: [BPF, NET_ADMIN, NET_RAW, PERFMON, SYS_ADMIN, SYS_PTRACE]
            appArmorProfile: { type: Unconfined }
            seccompProfile: { type: Unconfined }
            readOnlyRootFilesystem: true
          livenessProbe:
            httpGet: { host: 127.0.0.1, port: 8404, path: /healthz }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { host: 127.0.0.1, port: 8404, path: /readyz }
            timeoutSeconds: 5
          resources:
            requests: { cpu: 50m, memory: 96Mi }
          volumeMounts:
            - { name: config, mountPath: /etc/lb }
            - { name: state, mountPath: /run/lb }
            - { name: stored-state, mountPath: /var/lib/lb }
            - { name: bpffs, mountPath: /sys/fs/bpf }
            - { name: cgroups, mountPath: /host/cgroup, readOnly: true }
      volumes:
        - name: config
          configMap: { name: lb }
        # The agent's run directory is on the host, so that the next pod finds its state.
        - name: state
          hostPath: { path: /run/lb, type: DirectoryOrCreate }
        - name: stored-state
          hostPath: { path: /var/lib/lb, type: DirectoryOrCreate }
        - name: bpffs
          hostPath: { path: /sys/fs/bpf, type: Directory }
        - name: cgroups
          hostPath: { path: /sys/fs/cgroup, type: Directory }
