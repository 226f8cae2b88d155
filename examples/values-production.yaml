# Helm values for four storage nodes with one raw disk each; see docs/install.md#production-checklist.
# Replace the node names and disk paths, and give those nodes the label `storage=curve`.
cluster:
  create: true
  name: main
  spec:
    mds:
      replicas: 3
      placement: {nodeSelector: {storage: curve}}
      storage: {hostPath: /var/lib/curve, size: 1Gi}
    nodeSets:
    # With three replicas, the fourth node lets Curve rebuild after the loss of a node.
    - name: nvme
      count: 4
      device:
        hostDevices:
        - {node: node1, path: /dev/disk/by-id/nvme-MODEL_SERIAL1}
        - {node: node2, path: /dev/disk/by-id/nvme-MODEL_SERIAL2}
        - {node: node3, path: /dev/disk/by-id/nvme-MODEL_SERIAL3}
        - {node: node4, path: /dev/disk/by-id/nvme-MODEL_SERIAL4}
      # A starting point: memory grows with the stored data and its snapshots.
      resources:
        requests: {cpu: "1", memory: 4Gi}
    # For block volumes only, delete `metaserver` and `fileSystems`, and set
    # `fileStorageClass.create: false`.
    metaserver:
      count: 4
      placement: {nodeSelector: {storage: curve}}
      storage: {hostPath: /var/lib/curve, size: 20Gi}

# The pool `default` has three replicas on different hosts. For zones or more replicas, add a pool
# with another name, and name it in `storageClass.pool` and in the file system's `data.pool`.
pools:
- name: default
  spec: {overcommitPercent: 100}

fileSystems:
- name: shared
  spec:
    # Removed files stay in the trash for a week, and count towards quotas until then.
    trash: {retention: 7d, onDelete: true}

# Deleting a claim keeps its volume.
storageClass: {reclaimPolicy: Retain}
fileStorageClass: {reclaimPolicy: Retain}

agent:
  # The default of 384Mi, plus 1Gi for one mounted file system.
  resources:
    requests: {cpu: 500m, memory: 1408Mi}

networkPolicies:
  enabled: true
  # The namespace of your Prometheus.
  scrapers:
  - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}

# Needs the Prometheus operator. `labels` must match your Prometheus' selectors.
monitoring:
  labels: {release: prometheus}
  podMonitors: {enabled: true}
  rules: {enabled: true}
  dashboards: {enabled: true}
