# What the driver definitions use, besides the chart's classes.
apiVersion: curve.io/v1alpha1
kind: CurvePool
metadata: {name: default}
spec: {cluster: demo, overcommitPercent: 2000}
---
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {name: shared}
spec: {cluster: demo}
---
# Specs that name no file system get XFS. Growing a mounted ext4 needs CAP_SYS_RESOURCE, which
# a test machine that is itself a container may lack.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: conformance}
provisioner: block.csi.curve.io
parameters:
  cluster: curve/demo
  csi.storage.k8s.io/fstype: xfs
allowVolumeExpansion: true
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: conformance}
driverName: block.csi.curve.io
parameters: {iops: "5000"}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: conformance-file}
driverName: file.csi.curve.io
parameters: {iops: "5000"}
