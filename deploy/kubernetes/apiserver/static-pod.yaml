# lb in front of the API servers. Copy this file to /etc/kubernetes/manifests of each node, and
# lb.toml to /etc/lb. The kubelet starts the pod without an API server.
apiVersion: v1
kind: Pod
metadata:
  name: lb
  namespace: kube-system
  labels: { app.kubernetes.io/name: lb }
spec:
  priorityClassName: system-node-critical
  hostNetwork: true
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
      resources:
        requests: { cpu: 50m, memory: 96Mi }
      volumeMounts:
        - { name: config, mountPath: /etc/lb, readOnly: true }
        - { name: ca, mountPath: /etc/kubernetes/pki/ca.crt, readOnly: true }
        - { name: state, mountPath: /run/lb }
        - { name: stored-state, mountPath: /var/lib/lb }
        - { name: bpffs, mountPath: /sys/fs/bpf }
        - { name: cgroups, mountPath: /host/cgroup, readOnly: true }
  volumes:
    - name: config
      hostPath: { path: /etc/lb, type: Directory }
    - name: ca
      hostPath: { path: /etc/kubernetes/pki/ca.crt, type: File }
    # The agent's run directory is on the host, so that the next pod finds its state.
    - name: state
      hostPath: { path: /run/lb, type: DirectoryOrCreate }
    - name: stored-state
      hostPath: { path: /var/lib/lb, type: DirectoryOrCreate }
    - name: bpffs
      hostPath: { path: /sys/fs/bpf, type: Directory }
    - name: cgroups
      hostPath: { path: /sys/fs/cgroup, type: Directory }
