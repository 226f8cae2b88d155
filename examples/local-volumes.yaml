# Volumes with one replica on the node of their pod, for databases that replicate themselves. Each
# is lost with its disk. See docs/block-volumes.md.
apiVersion: curve.io/v1alpha1
kind: CurvePool
metadata:
  name: local
  namespace: curve
spec:
  cluster: demo
  replicas: 1
  allowSingleReplica: true
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: curve-local
provisioner: block.csi.curve.io
parameters:
  cluster: curve/demo
  pool: local
allowVolumeExpansion: true
# The scheduler chooses the node, and the volume is created there.
volumeBindingMode: WaitForFirstConsumer
