# Classes that move a block claim to another pool while its pod runs. The pool `local` is in
# local-volumes.yaml.
#
#   kubectl patch pvc data --type merge -p '{"spec": {"volumeAttributesClassName": "curve-local"}}'
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata:
  name: curve-local
driverName: block.csi.curve.io
parameters:
  pool: local
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata:
  name: curve-replicated
driverName: block.csi.curve.io
parameters:
  pool: default
