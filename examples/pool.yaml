# A custom pool. A cluster without any CurvePool gets a pool named `default`.
apiVersion: curve.io/v1alpha1
kind: CurvePool
metadata:
  name: fast
  namespace: curve
spec:
  cluster: demo
  replicas: 3
  failureDomain: host
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: curve-fast
provisioner: block.csi.curve.io
parameters:
  cluster: curve/demo
  pool: fast
  csi.storage.k8s.io/fstype: xfs
allowVolumeExpansion: true
volumeBindingMode: Immediate
