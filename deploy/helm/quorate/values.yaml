# See docs/kubernetes.md.

# Number of nodes: 1, or at least 3. The number of copies of each shard is config.replicas.
replicas: 3

# Built from deploy/Dockerfile.
image:
  repository: quorate
  # Defaults to the chart's appVersion.
  tag: ""
  # sha256:..., which takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Node settings, by their names in docs/configuration.md. A change restarts the pods, except
# for a change to `replicas`.
#
# `replicas` is the number of copies of each shard. Every upgrade applies a value of 3, 5 or 7
# again, which undoes `kvctl cluster set replicas`. A change to 1, or a removal, which means 3,
# is applied only by the next upgrade.
#
# The chart refuses a change to these settings:
#   shards        Split or merge shards with kvctl instead.
#   cluster-name  Restore a backup into a new release instead.
#   log-store     First stop the pods, and run `kvnode migrate-log --to STORE` on each volume; see
#                 docs/kubernetes-recovery.md#run-kvnode-on-a-volume.
config: {}

# Paths of values, such as users.ada, whose change the chart cannot apply and should not refuse.
# It has no effect for `storage` and clusterSecret.existingSecret.
acknowledge: []

# Whether a pod that has lost its volume replaces its former self.
autoReplace: true
# Whether empty nodes may found a cluster. Has no effect once the cluster has formed.
allowFounding: true
# Whether the cluster version stays as it is, so that `helm rollback` can undo an upgrade of the
# image. A change restarts the pods. See docs/upgrades.md#helm.
holdClusterVersion: false

# To change these after the installation, see docs/kubernetes.md#add-storage.
storage:
  size: 10Gi
  # Defaults to the cluster's default class.
  className: ""

# Unless config.memory is set, a node's budget is a quarter of the memory limit, at most 2 GiB.
resources:
  requests:
    cpu: 250m
    memory: 1Gi
  limits:
    memory: 2Gi

clusterSecret:
  # A Secret with the keys below. Without one, the chart generates their values. A Secret that
  # replaces another must have the same values; rotate them afterwards.
  existingSecret: ""
  # The key whose value the nodes use.
  key: secret
  # A second key, whose value they also accept; see docs/kubernetes.md#rotate-the-cluster-secret.
  acceptKey: ""

tls:
  # To install without TLS, also set auth.enabled to false. To turn TLS on for several running
  # nodes, also set config.tls-migrate; see docs/security.md#turning-on-tls-in-a-running-cluster.
  enabled: true
  # generated, certManager or existing
  source: generated
  # Further names and addresses in the nodes' certificate, such as those of a load balancer.
  extraDnsNames: []
  extraIpAddresses: []
  certManager:
    # An issuer that provides ca.crt. Without one, the chart defines a CA for this release.
    issuerRef: {}
  # Secrets with tls.crt, tls.key and ca.crt.
  existing:
    nodeSecret: ""
    # For the common name root.
    rootSecret: ""
    # Any client certificate. Only the ServiceMonitor needs it.
    metricsSecret: ""

auth:
  # Needs TLS. A change to false turns authentication off.
  enabled: true

# As in the file of `kvctl apply`. A change restarts no pod. The chart deletes no keyspace, role,
# user or password, so delete it with kvctl, and list its path in `acknowledge`. To remove a
# keyspace's setting, first reset it with the value []. A keyspace's `shards` and `split-at` apply
# only at its creation.
keyspaces: {}
roles: {}
# Each has `roles`, and optionally `certificate: true` and `passwordSecret: {name, key}`.
users: {}

# The port of each keyspace that is served through the etcd API, as in `k8s: 2379`.
# A change restarts the pods.
etcdListeners: {}

# The web console and the HTTP API, on port 7480.
http:
  enabled: true
  # Host names besides those of the Services and localhost, such as that of your own proxy.
  hosts: []

service:
  type: ClusterIP
  annotations: {}
  # The networks that may reach a LoadBalancer, such as 10.0.0.0/8.
  loadBalancerSourceRanges: []

# For the console and the HTTP API. A change to the host names restarts the pods.
ingress:
  enabled: false
  className: ""
  # These override the chart's annotations for ingress-nginx.
  annotations: {}
  # Each has `host`, and optionally `paths: [{path, pathType}]`. The default path is /.
  hosts: []
  # As in an Ingress: each has `hosts` and `secretName`.
  tls: []

# The pods get no token for the Kubernetes API.
serviceAccount:
  # With `create`, the Job that runs before an upgrade uses the namespace's default account.
  create: false
  # Defaults to RELEASE-quorate with `create`, and otherwise to the namespace's default account.
  name: ""
  annotations: {}

spread:
  # required, preferred or none
  hosts: preferred
  zones: preferred
  # The pod label that becomes the node's zone. Kubernetes 1.35 copies it from the host.
  # For further labels, set config.locality to a value such as region=eu,zone=$(ZONE).
  zoneLabel: topology.kubernetes.io/zone

disruptionBudget:
  enabled: true

# Lets only the nodes reach the peer port.
networkPolicy:
  enabled: false
  # The NetworkPolicy peers that may reach the client, HTTP and etcd ports. The default is every
  # pod of this namespace. With an Ingress, add its controller.
  clients:
    - podSelector: {}
  # The peers that may reach the metrics.
  scrapers:
    - namespaceSelector: {}

# The first two need the Prometheus Operator, and the last Grafana's dashboard sidecar.
monitoring:
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  alerts:
    enabled: false
    labels: {}
  dashboard:
    enabled: false
    labels:
      grafana_dashboard: "1"

# A CronJob that backs up, verifies and prunes. It needs either existingClaim or s3.location.
backup:
  enabled: false
  schedule: "0 * * * *"
  # A PersistentVolumeClaim of yours, so that the backups outlive the release.
  existingClaim: ""
  s3:
    # s3://BUCKET/PREFIX
    location: ""
    # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and any other AWS_* variables.
    envSecret: ""
    # A Secret whose keys become files in /etc/quorate, such as a CA or renewed credentials.
    filesSecret: ""
    # Such as --s3-endpoint=https://s3.example.com or --s3-ca-file=/etc/quorate/s3-ca.crt
    options: []
  # The time after which a full backup starts a new chain. Only whole chains are pruned.
  fullEvery: 24h
  compress: true
  # Public keys from `kvctl backup keygen`. Without one, the backups are not encrypted.
  recipients: []
  # Whether to include users and roles, with the hashes of their passwords.
  users: false
  # Further options of `kvctl backup create`, such as --rate-limit=20MiB.
  options: []
  # A chain is deleted once both options allow it.
  pruneOptions: [--keep=7, --older-than=7d]
  # A run that takes longer fails.
  deadlineSeconds: 43200
  resources:
    requests:
      cpu: 100m
      memory: 128Mi
    limits:
      memory: 1Gi

# The pods that run kvctl for hooks and `helm test`. Backups get these annotations too.
jobs:
  podAnnotations: {}
  resources:
    requests:
      cpu: 10m
      memory: 32Mi
    limits:
      memory: 256Mi

# Only for `helm template`: a pod that runs kvnode on volumes; see docs/kubernetes-recovery.md.
maintenance:
  # Such as "inspect" or "recover plan".
  command: ""
  # The numbers of the stopped pods whose volumes to use.
  nodes: []

# For all objects and pods. A change restarts the pods.
commonLabels: {}

# For all pods.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
nodeSelector: {}
tolerations: []
priorityClassName: ""

# For the nodes' pods.
podLabels: {}
podAnnotations: {}
nodeAffinity: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# Replaces RELEASE-quorate in all names. To change it, restore a backup into a new release.
fullnameOverride: ""
clusterDomain: cluster.local
# "[::]" for IPv6.
listenAddress: 0.0.0.0
