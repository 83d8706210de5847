# The guide to this chart is node-bin/docs/helm.md.

# Number of members. Change it with `helm upgrade`, not with `kubectl scale`, and remove fewer than half of the members
# in one step. A cluster needs at least three members to heal. 0 stops the cluster, and keeps its membership and volumes.
replicas: 3

# Whether members with empty volumes may create a cluster, either empty or from a snapshot. Set this to false once the
# cluster is running, so that losing every volume cannot silently produce an empty or outdated cluster.
allowBootstrap: true

# If the volumes belong to two clusters, the ID of the one to keep, as it appears in the log. See Troubleshoot in the guide.
clusterId: ""

image:
  repository: localhost/node-bin
  # Whether a parent chart's global.imageRegistry replaces the registry in `repository`.
  useGlobalRegistry: false
  # Defaults to the chart's appVersion.
  tag: ""
  # Takes precedence over the tag, as in sha256:0123….
  digest: ""
  pullPolicy: IfNotPresent
  # Names of Secrets with registry credentials.
  pullSecrets: []

# The server derives its memory budget for requests from the memory limit. A CPU limit would delay heartbeats.
resources:
  requests:
    cpu: 100m
    memory: 256Mi
  limits:
    memory: 1Gi

# Kubernetes does not allow these to change after installation.
storage:
  size: 8Gi
  # null selects the default StorageClass, and "" selects volumes that have no class.
  className: null

# Discards old revisions. Recommended unless your application compacts, because the history otherwise fills the quota.
autoCompaction:
  # How much history to keep: a duration such as 1h, or a number of revisions in `revision` mode. Empty disables it.
  retention: ""
  # `periodic` or `revision`.
  mode: periodic

# To enable TLS on a port, set either existingSecret or certManager.issuerRef.
tls:
  client:
    # A Secret with tls.crt, tls.key and ca.crt.
    existingSecret: ""
    # Whether clients must present a certificate signed by ca.crt (mutual TLS).
    requireClientCertificate: true
    certManager:
      # For example {name: etcd-ca, kind: Issuer}. The issuer must provide ca.crt.
      issuerRef: {}
      # Added to the names of the Service and the pods. `kubectl exec … etcdctl` connects to 127.0.0.1.
      dnsNames: [localhost]
      ipAddresses: [127.0.0.1]
      # Only for issuers that require one. The server treats it as a user name, so do not create a user with this name.
      commonName: ""
      # For example {algorithm: RSA, size: 2048}. The default is ECDSA with P-256.
      privateKey: {}
  # Peer TLS is always mutual. It is part of the peer URLs, so it cannot be enabled or disabled after installation.
  peer:
    existingSecret: ""
    certManager:
      issuerRef: {}
      commonName: ""
      privateKey: {}

# Creates the user root and enables authentication, also in an existing cluster that has never had it. Once all pods are
# ready, changing or deleting the Secret has no effect.
rootPassword:
  existingSecret: ""
  key: password

# Creates the cluster from a snapshot. The first pod waits until the file exists and is complete.
restore:
  enabled: false
  # On the first pod's data volume, or on one of extraVolumes.
  path: /var/lib/etcd/restore.db

# Continuous backup. Every member uploads its own copy.
backup:
  # s3://bucket/path, or file:///path on one of extraVolumes.
  url: ""
  # age public keys, or [none] for an unencrypted backup.
  recipients: []
  # A Secret whose keys become environment variables, such as AWS_ENDPOINT_URL and AWS_ACCESS_KEY_ID. On EKS, set
  # AWS_REGION in extraEnv instead, or the cluster's own region overrides it.
  existingSecret: ""

# Additional server flags, such as --quota-backend-bytes=4294967296.
extraArgs: []
# These three use the syntax of a pod specification.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# The Service for clients.
service:
  type: ClusterIP
  annotations: {}

# Allows only the members to reach the peer port.
networkPolicy:
  enabled: true
  # Who may reach the client port, in the syntax of an ingress rule's `from`. An empty list allows the release's
  # namespace, or everyone if clients must authenticate.
  clientsFrom: []
  # Who may reach the metrics port, which also serves the web console. An empty list allows everyone, even in a
  # namespace that denies ingress by default.
  metricsFrom: []
  # Additional ingress rules, for example for a service mesh.
  extraIngress: []

# Allows one member to be evicted at a time.
podDisruptionBudget:
  enabled: true

monitoring:
  # Requires the Prometheus Operator.
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  # Requires the Prometheus Operator. The rules cover all etcd clusters, so enable them in only one release.
  prometheusRule:
    enabled: false
    labels: {}
  # A ConfigMap that Grafana's dashboard sidecar finds by its labels. It also covers all clusters.
  dashboard:
    enabled: false
    labels:
      grafana_dashboard: "1"

# How long a rolling upgrade waits after each pod. A restarted pod has a new IP address, and the other members cannot
# reach it until the old one expires from the DNS cache, so this must exceed the cache's lifetime (usually 30 s).
minReadySeconds: 35
# How long a pod stays unready after it starts. Before 1.34, Kubernetes ignores minReadySeconds for pods that are
# managed in parallel, so set this to 35 there.
readinessDelaySeconds: 0

# `preferred` lets members share a node if necessary; `required` leaves a pod pending instead.
spreadOverNodes: preferred
# A podAntiAffinity here replaces the one that spreadOverNodes generates.
affinity: {}
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""

podAnnotations: {}
podLabels: {}
# An existing ServiceAccount, for example one that is bound to a cloud role for backups. Its API token is not mounted.
serviceAccountName: ""

# Omits runAsUser, runAsGroup and fsGroup from podSecurityContext, for platforms that assign them, such as OpenShift.
platformAssignsIds: false
# These defaults satisfy the restricted Pod Security level.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1001
  runAsGroup: 1001
  fsGroup: 1001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities:
    drop: [ALL]

# The name of the StatefulSet and the Service. Defaults to RELEASE-etcd, or to RELEASE if that contains "etcd".
# If a parent chart includes this chart twice, give each alias its own name.
# Both of these are part of the peer URLs, so they cannot change after installation.
fullnameOverride: ""
clusterDomain: cluster.local
