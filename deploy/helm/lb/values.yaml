# The system that the pods run, such as patroni or redis: see docs/reference/systems.md.
system: ""
# The Service that selects all pods of the cluster, whatever their role.
service: ""
# The namespace of this Service. Default: that of the release.
namespace: ""

# The account for the health checks, if the system needs one.
login:
  # A Secret in the namespace of the release, and its key with the password.
  secret: ""
  key: password
  user: ""

# Deployment: a proxy behind ordinary Services, without privileges.
# DaemonSet: pods connect directly to the servers. Only one release per node can use this.
kind: Deployment

image:
  repository: lb
  # Default: the version of lb that the chart belongs to.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# More keys for the pool in lb.toml, for example: { check: { interval: 500ms } }
pool: {}

# Each entry becomes a Service with the name RELEASE-lb-ENTRY. `read: null` removes an entry.
services:
  write:
    # The port for clients. 0 means the port of the servers.
    port: 0
    # For a Deployment: the port on which lb listens, and the type of the Service.
    targetPort: 5000
    type: ClusterIP
    # For a DaemonSet: an address that no pod, Service or host uses.
    address: 192.0.2.10
    annotations: {}
    # For https://: a Secret with tls.crt and tls.key, in the namespace of the release. The service
    # then has the mode http, and the files of the Secret are in /etc/lb-tls/ENTRY.
    tlsSecret: ""
    # The keys of the service in lb.toml.
    settings:
      route: leader
  read:
    port: 0
    targetPort: 5001
    type: ClusterIP
    address: 192.0.2.11
    annotations: {}
    settings:
      route: replicas-first

# A whole lb.toml, instead of the generated one: --set-file config=lb.toml
# Its services must listen on the target ports or on the addresses of `services`.
config: ""
# More namespaces with Services that `config` names.
extraNamespaces: []

# For a Deployment.
replicas: 2
# For a Deployment: how long a pod still serves after its deletion, while nodes remove it from the
# Services. Its open connections end after this time.
shutdownSeconds: 10

# The port for probes, metrics and the status page. A DaemonSet opens it on the node's address.
webPort: 8404
podMonitor:
  # Needs the Prometheus Operator. Without a PodMonitor, the pods get prometheus.io annotations.
  enabled: false
  interval: 30s
  labels: {}

# Default: requests of 50m CPU, and of 32Mi memory for a Deployment or 96Mi for a DaemonSet.
resources: {}

fullnameOverride: ""
podAnnotations: {}
podLabels: {}
nodeSelector: {}
affinity: {}
# Default for a DaemonSet: all taints, and system-node-critical.
tolerations: []
priorityClassName: ""
# For "${env:NAME}" in lb.toml, and for files such as certificates.
env: []
volumes: []
volumeMounts: []
