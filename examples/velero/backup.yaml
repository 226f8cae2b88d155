# Backs up the objects of the namespace shop to Velero's bucket, and takes a snapshot of each
# claim. The snapshots stay in the Curve cluster. See docs/backups.md.
apiVersion: velero.io/v1
kind: Backup
metadata: {name: shop, namespace: velero}
spec:
  includedNamespaces: [shop]
  # After this time, Velero deletes the backup and its snapshots.
  ttl: 168h
