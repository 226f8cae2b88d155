# A new cluster with the data of backup.yaml's snapshot.
apiVersion: postgresql.cnpg.io/v1
kind: Cluster
metadata: {name: pg-recovered}
spec:
  instances: 1
  imageName: ghcr.io/cloudnative-pg/postgresql:15
  bootstrap:
    recovery:
      volumeSnapshots:
        storage: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: pg-backup}
  # At least the size that the source had at the backup, and a class with the same file system type.
  storage: {storageClass: curve-block, size: 2Gi}
