# One raw disk for two pods on different nodes, as PolarDB's file system PFS needs it. The pods must
# coordinate their writes and use O_DIRECT. The pool needs room for 20 GiB. See docs/databases.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shared-disk}
spec:
  accessModes: [ReadWriteMany]
  volumeMode: Block
  storageClassName: curve-block
  resources: {requests: {storage: 20Gi}}   # PFS uses whole chunks of 10 GiB
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: shared-disk}
spec:
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: shared-disk}}
  template:
    metadata: {labels: {app: shared-disk}}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector: {matchLabels: {app: shared-disk}}
      containers:
      - name: database
        image: debian:12   # replace with your image of PolarDB and PFS
        command: [sleep, infinity]
        volumeDevices: [{name: disk, devicePath: /dev/vdb}]
      volumes:
      - {name: disk, persistentVolumeClaim: {claimName: shared-disk}}
