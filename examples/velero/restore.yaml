# Recreates the namespace of backup.yaml, with new claims from its snapshots.
apiVersion: velero.io/v1
kind: Restore
metadata: {name: shop, namespace: velero}
spec:
  backupName: shop
