# Backs up the cluster of cluster.yaml to the VolumeSnapshot pg-backup.
apiVersion: postgresql.cnpg.io/v1
kind: Backup
metadata: {name: pg-backup}
spec:
  cluster: {name: pg}
  method: volumeSnapshot
