# Default values of the Curve chart. values.schema.json rejects any value not listed here.

# One image contains curve, curve-operator and curve-csi.
image:
  repository: localhost/curve
  # Defaults to the chart's appVersion.
  tag: ""
  # Selects the image by digest, `sha256:...`. If it is set, the tag is ignored.
  digest: ""
  pullPolicy: IfNotPresent
# Secrets in the chart's namespace, for example `[{name: registry}]`. They apply to the chart's pods
# and to the pods that the operator creates.
imagePullSecrets: []

# Log filter, for example "info" or "info,curve_csi=debug".
logLevel: info

# A CurveCluster to create. Helm never deletes it, its namespace, `pools` or `fileSystems`: they
# remain after `helm uninstall` and after removal from the values. Delete them with kubectl while
# the operator runs.
cluster:
  create: false
  name: demo
  # Created if it does not exist.
  namespace: curve
  # The spec of the CurveCluster, for example
  # `{nodeSets: [{name: default, count: 3, device: {hostPath: /var/lib/curve, size: 10Gi}}]}`.
  # The API server validates it, so a change of an immutable field fails an upgrade after the other
  # objects have been updated: restore the value and upgrade again.
  spec: {}

# CurvePools to create for the cluster that `cluster.name` and `cluster.namespace` name, for example
# `[{name: zonal, spec: {failureDomain: zone}}]`. A cluster without any gets a pool `default`.
pools: []

# CurveFileSystems to create for the same cluster, for example `[{name: shared, spec: {quota: 1Ti}}]`.
# The cluster's spec needs `metaserver`, which may be `{}`.
fileSystems: []

# Priority classes; "" means none. Only the two system classes keep kubelet from evicting a pod when
# its node is short of disk space or memory. GKE admits them only in a namespace with a ResourceQuota
# for them, which the chart and the operator create.
priorityClasses:
  # For the MDS, chunkservers and metaservers, unless their CurveCluster names a class.
  storage: system-node-critical
  # For the agent, the holder and the CSI node plugin.
  node: system-node-critical
  # For the operator and the CSI controller.
  controller: system-cluster-critical

# When a node is NotReady and its Curve attachments have been silent for `timeoutSeconds` (at least
# 20), the operator fences them and deletes the pods that use them, so that they start elsewhere.
nodeLoss:
  enabled: true
  timeoutSeconds: 30

# Ingress NetworkPolicies for Curve's pods. They need a network plugin that enforces them.
networkPolicies:
  enabled: false
  # Existing namespaces with CurveClusters. That of a cluster with `cluster.create` is always included.
  namespaces: []
  # NetworkPolicy peers that may reach the servers besides Curve's own pods, such as hosts with the CLI.
  clients: []
  # Peers that may reach the metrics ports, for example `[{namespaceSelector: {matchLabels: {team: ops}}}]`.
  scrapers: []
  # Peers that may reach iSCSI gateways. If it is empty, all may.
  initiators: []

# Objects for the Prometheus operator, whose CRDs must be installed, and for Grafana.
monitoring:
  # Labels by which Prometheus selects PodMonitors and rules, for example `{release: prometheus}`.
  labels: {}
  podMonitors:
    enabled: false
    # CurveClusters to scrape, as NAMESPACE/NAME, in existing namespaces. One with `cluster.create` is
    # always included. With neither, it is `storageClass.cluster`.
    clusters: []
    interval: 30s
  # A PrometheusRule with the alerts.
  rules:
    enabled: false
  # A ConfigMap with the label `grafana_dashboard`, from which Grafana's sidecar loads dashboards.
  dashboards:
    enabled: false

operator:
  replicas: 2
  # Seconds that a rolling update waits after a server or agent becomes ready before it restarts the
  # next one: 6 to 3600. null means 15.
  rolloutSettleSeconds: null
  resources:
    requests: {cpu: 20m, memory: 128Mi}
  nodeSelector: {}
  tolerations: []
  podLabels: {}
  podAnnotations: {}
  # Additional environment variables, as in a pod spec.
  env: []
  serviceAccount:
    annotations: {}

csi:
  controller:
    replicas: 2
    resources:
      requests: {cpu: 20m, memory: 64Mi}
    nodeSelector: {}
    tolerations: []
    podLabels: {}
    podAnnotations: {}
    # Additional environment variables of the driver, as in a pod spec. The sidecars do not get them.
    env: []
    serviceAccount:
      annotations: {}
  node:
    # How often mounted ext4 and XFS volumes return their free space to the pool. They also do when
    # they are unstaged, and when the pool is 75 % full. "0" turns all of that off.
    trimInterval: 24h
    resources:
      requests: {cpu: 10m, memory: 64Mi}
    # A node that it excludes keeps the node plugin, the agent and the holder while its pods use volumes.
    nodeSelector: {}
    # The node plugin must run on every node that runs pods with Curve volumes. The agent and the
    # holder use the same nodeSelector and tolerations.
    tolerations: [{operator: Exists}]
    podLabels: {}
    podAnnotations: {}
    # Additional environment variables, as in a pod spec.
    env: []
    serviceAccount:
      annotations: {}
  # Root directory of kubelet on the nodes.
  kubeletDir: /var/lib/kubelet

# The agent serves the volumes and file systems attached to its node. It runs wherever the node
# plugin runs.
agent:
  # How volumes become block devices: nbd, fuse-loop, or auto for nbd on nodes that can load the
  # module. Attached volumes keep their transport.
  transport: auto
  # With RollingUpdate, the operator replaces the agents after the servers. It skips a node whose
  # volumes or mounts would not survive an agent restart, until you drain it. With OnDelete, you
  # delete their pods yourself, and nothing checks that.
  updateStrategy: RollingUpdate
  # Puts the agents on their nodes' network, where they take port 7309 for metrics. With
  # `networkPolicies`, it opens the servers' ports 7100 and 7200 to all sources.
  hostNetwork: false
  # Lets the agents see the processes that use file volumes. Without it, a signal ends a stalled call
  # only after 30 seconds, unlocks drop more cached pages, and the trash cannot tell processes apart.
  hostPID: true
  # Node-local disk cache for reads from file systems stored in S3, for example
  # {hostPath: /mnt/cache, size: 100Gi, writeRate: 200Mi}. writeRate is an optional limit in bytes
  # per second. The disk must have `size` free: kubelet evicts pods under disk pressure.
  cache: {}
  # Each file system mounted on a node uses up to its `cache.memory`, 1Gi by default: raise the
  # request for heavy file workloads. Set no memory limit, because an agent that is killed pauses or
  # fails every volume of its node. The CPU request is its share of a busy node.
  resources:
    requests: {cpu: 250m, memory: 384Mi}
  podLabels: {}
  podAnnotations: {}
  # Additional environment variables, as in a pod spec.
  env: []
  serviceAccount:
    # For S3 access by web identity on EKS, set `eks.amazonaws.com/role-arn` here.
    annotations: {}

# The holder keeps the agent's devices and mounts open while the agent restarts. A change reaches a
# holder only when you delete its pod.
holder:
  resources:
    requests: {cpu: 1m, memory: 16Mi}
  podLabels: {}
  podAnnotations: {}

# The upstream Kubernetes CSI sidecars.
sidecars:
  registry: registry.k8s.io/sig-storage
  provisioner: csi-provisioner:v6.3.0
  attacher: csi-attacher:v4.13.0
  resizer: csi-resizer:v2.3.0
  # Deployed only if the snapshot.storage.k8s.io/v1 CRDs exist when the chart is installed.
  snapshotter: csi-snapshotter:v8.7.0
  # Deployed only with `snapshotMetadata.enabled`.
  snapshotMetadata: csi-snapshot-metadata:v1.0.0
  pullPolicy: IfNotPresent
  resources:
    requests: {cpu: 10m, memory: 48Mi}

# StorageClass for block volumes. Kubernetes cannot change the `cluster`, `pool`, `fsType` or
# `reclaimPolicy` of a class. An upgrade that would do so stops before it changes anything: delete
# the class, which does not affect its volumes, and repeat the upgrade.
storageClass:
  create: true
  name: curve-block
  default: false
  # Namespace and name of the CurveCluster. With `cluster.create`, the default stands for the
  # created cluster, unless a CurveCluster curve/demo exists.
  cluster: curve/demo
  # If the created cluster's `pools` have no `default`, a new class uses the first of them instead.
  pool: default
  fsType: ext4
  # For example `[noatime]`. A change applies to new volumes.
  mountOptions: []
  reclaimPolicy: Delete

# StorageClass for shared volumes. Each is a directory of one file system and can be mounted by any
# number of pods. Its `cluster`, `fileSystem` and `reclaimPolicy` are immutable in the same way.
fileStorageClass:
  create: true
  name: curve-file
  # Namespace and name of the CurveCluster, with the same default as `storageClass.cluster`.
  cluster: curve/demo
  # Name of the CurveFileSystem. If the created cluster's `fileSystems` have no `shared`, a new class
  # uses the first of them instead.
  fileSystem: shared
  # For example `[writeback]`. A change applies to new volumes.
  mountOptions: []
  reclaimPolicy: Delete

# VolumeSnapshotClass and VolumeGroupSnapshotClass. Each is created only if its CRD is installed.
snapshotClass:
  create: true
  name: curve-block
  # Name of the VolumeSnapshotClass for file volumes.
  fileName: curve-file
  # Make each its driver's default class, used by snapshots that name no class.
  default: true
  deletionPolicy: Delete

# Lets backup tools list the allocated and changed blocks of VolumeSnapshots. It needs the CRD of
# cbt.storage.k8s.io/v1beta1.
snapshotMetadata:
  enabled: false
  # A Secret in the chart's namespace with tls.crt and tls.key for the name
  # `curve-snapshot-metadata.NAMESPACE.svc`. If it is empty, Helm generates a certificate.
  tlsSecret: ""
  # The PEM certificate of the CA that signed `tlsSecret`.
  caCert: ""
