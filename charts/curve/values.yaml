# Default values of the Curve chart. values.schema.json rejects any value not listed here.

# One image contains curve, curve-operator and curve-csi.
image:
  repository: localhost/curve
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Log filter, for example "info" or "info,curve_csi=debug".
logLevel: info

operator:
  replicas: 2
  # Seconds that a rolling update waits after a storage pod becomes ready before it restarts the
  # next one: 6 to 3600. null means 15.
  rolloutSettleSeconds: null
  resources:
    requests: {cpu: 20m, memory: 64Mi}
  nodeSelector: {}
  tolerations: []

csi:
  controller:
    replicas: 2
    resources:
      requests: {cpu: 20m, memory: 64Mi}
    nodeSelector: {}
    tolerations: []
  node:
    resources:
      requests: {cpu: 10m, memory: 32Mi}
    nodeSelector: {}
    # The node plugin must run on every node that runs pods with Curve volumes. The agent and the
    # holder use the same nodeSelector and tolerations.
    tolerations: [{operator: Exists}]
  # Root directory of kubelet on the nodes.
  kubeletDir: /var/lib/kubelet

# The agent serves the volumes and file systems attached to its node. It runs wherever the node
# plugin runs.
agent:
  # OnDelete or RollingUpdate. Use RollingUpdate only if all nodes run Linux 6.9 or later, where
  # volumes and mounts survive an agent restart. On older kernels they fail when the agent exits:
  # drain the node, then delete the agent pod manually.
  updateStrategy: OnDelete
  # Node-local disk cache for reads from file systems stored in S3, for example
  # {hostPath: /mnt/cache, size: 100Gi, writeRate: 200Mi}. writeRate is an optional limit in bytes
  # per second. The disk must have `size` free: kubelet evicts pods under disk pressure.
  cache: {}
  resources:
    requests: {cpu: 50m, memory: 128Mi}

# The upstream Kubernetes CSI sidecars.
sidecars:
  registry: registry.k8s.io/sig-storage
  provisioner: csi-provisioner:v6.3.0
  attacher: csi-attacher:v4.13.0
  resizer: csi-resizer:v2.3.0
  # Deployed only if the snapshot.storage.k8s.io/v1 CRDs exist when the chart is installed.
  snapshotter: csi-snapshotter:v8.7.0
  pullPolicy: IfNotPresent
  resources:
    requests: {cpu: 10m, memory: 24Mi}

# StorageClass for block volumes.
storageClass:
  create: true
  name: curve-block
  default: false
  # Namespace and name of the CurveCluster.
  cluster: curve/demo
  pool: default
  fsType: ext4
  reclaimPolicy: Delete

# StorageClass for shared volumes. Each is a directory of one file system and can be mounted by any
# number of pods.
fileStorageClass:
  create: true
  name: curve-file
  # Namespace and name of the CurveCluster.
  cluster: curve/demo
  # Name of the CurveFileSystem.
  fileSystem: shared
  reclaimPolicy: Delete

# VolumeSnapshotClass and VolumeGroupSnapshotClass. Each is created only if its CRD is installed.
snapshotClass:
  create: true
  name: curve-block
  # Make it this driver's default class, used by snapshots that name no class.
  default: true
  deletionPolicy: Delete
