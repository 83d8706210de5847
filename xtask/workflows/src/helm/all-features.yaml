# Values that enable every optional object and field of the chart, for `cargo xtask helm --lint`.
image:
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
  pullSecrets: [registry]
storage: {className: fast}
tls:
  client: {certManager: {issuerRef: {name: clients}, dnsNames: [etcd.example.com]}}
  peer: {certManager: {issuerRef: {name: peers, kind: ClusterIssuer}, commonName: etcd, privateKey: {algorithm: RSA}}}
rootPassword: {existingSecret: root, key: etcd-root-password}
restore: {enabled: true, path: /snapshots/backup.db}
backup: {url: "s3://bucket/etcd", recipients: [none], existingSecret: s3}
clusterId: cdf818194e3a8c32
autoCompaction: {retention: 1h}
extraArgs: [--quota-backend-bytes=4294967296]
extraEnv: [{name: AWS_REGION, value: eu-west-1}]
extraVolumes: [{name: snapshots, persistentVolumeClaim: {claimName: snapshots}}]
extraVolumeMounts: [{name: snapshots, mountPath: /snapshots}]
service: {type: NodePort, annotations: {team: storage}}
networkPolicy:
  clientsFrom: [{podSelector: {matchLabels: {app: patroni}}}]
  metricsFrom: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
  extraIngress: [{ports: [{port: 15008}]}]
monitoring:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
  prometheusRule: {enabled: true, labels: {release: prometheus}}
  dashboard: {enabled: true}
readinessDelaySeconds: 35
spreadOverNodes: required
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{matchExpressions: [{key: ssd, operator: Exists}]}]
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: DoNotSchedule
    labelSelector: {matchLabels: {team: storage}}
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: dedicated, operator: Exists}]
priorityClassName: high
podAnnotations: {team: storage}
podLabels: {team: storage}
serviceAccountName: backup
podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
clusterDomain: example.internal
