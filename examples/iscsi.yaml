# Serves a claim over iSCSI through two gateways. docs/iscsi.md creates the Secret.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: vm-disk, namespace: curve}
spec:
  accessModes: [ReadWriteOnce]
  volumeMode: Block
  storageClassName: curve-block
  resources: {requests: {storage: 256Mi}}
---
apiVersion: curve.io/v1alpha1
kind: CurveIscsiTarget
metadata: {name: vms, namespace: curve}
spec:
  cluster: demo
  volumes:
  - claim: vm-disk
  chapSecret: vms-chap
  # initiators: ["iqn.1993-08.org.debian:01:host1"]
  # service: {type: LoadBalancer}
