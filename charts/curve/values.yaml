# What a user may want to change. Everything else follows from the design; a value that is not
# listed here is refused by values.schema.json.

# One image holds curve, curve-operator and curve-csi.
image:
  repository: localhost/curve
  # The chart's appVersion if empty.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Filter of the logs, as in "info" or "info,curve_csi=debug".
logLevel: info

operator:
  replicas: 2
  # Between a storage pod becoming ready and the next restart of a rolling update: 6 to 3600.
  # 15 if null.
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
    # On every node that may run pods with volumes, and on all by default.
    tolerations: [{operator: Exists}]
  # Where kubelet keeps its state.
  kubeletDir: /var/lib/kubelet

# Serves attached volumes; runs wherever the node plugin runs.
agent:
  # Volumes and file systems go on when an agent is replaced, if all nodes have Linux 6.9: RollingUpdate is
  # for them. Before, they fail with it, and nobody but a person should end one, after draining its node.
  updateStrategy: OnDelete
  # Keeps what pods read from file systems in buckets on a disk of their node, with
  # {hostPath: /mnt/cache, size: 100Gi, writeRate: 200Mi}. The rate is per second, and optional. The size has
  # to be free there: kubelet evicts pods from a node whose own disk runs full.
  cache: {}
  resources:
    requests: {cpu: 50m, memory: 128Mi}

# The CSI sidecars of the Kubernetes project.
sidecars:
  registry: registry.k8s.io/sig-storage
  provisioner: csi-provisioner:v6.3.0
  attacher: csi-attacher:v4.13.0
  resizer: csi-resizer:v2.3.0
  # Runs only where the CRDs of snapshot.storage.k8s.io/v1 are there when the chart is installed.
  snapshotter: csi-snapshotter:v8.7.0
  pullPolicy: IfNotPresent
  resources:
    requests: {cpu: 10m, memory: 24Mi}

storageClass:
  create: true
  name: curve-block
  default: false
  # Namespace and name of the CurveCluster.
  cluster: curve/demo
  pool: default
  fsType: ext4
  reclaimPolicy: Delete

# Its volumes are directories of one file system, which any number of pods may share.
fileStorageClass:
  create: true
  name: curve-file
  # Namespace and name of the CurveCluster.
  cluster: curve/demo
  # Name of the CurveFileSystem.
  fileSystem: shared
  reclaimPolicy: Delete

# Classes of snapshots and of group snapshots, each made only where the cluster has its CRDs.
snapshotClass:
  create: true
  name: curve-block
  # Of this driver: for snapshots that name no class.
  default: true
  deletionPolicy: Delete
