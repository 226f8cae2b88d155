# Three PostgreSQL instances under CloudNativePG, each on a block volume. See docs/databases.md.
apiVersion: postgresql.cnpg.io/v1
kind: Cluster
metadata: {name: pg}
spec:
  instances: 3
  imageName: ghcr.io/cloudnative-pg/postgresql:15
  bootstrap:
    initdb: {dataChecksums: true}
  postgresql:
    # A failover promotes a standby, which has its own volume. With these settings, that standby has
    # every committed transaction.
    synchronous: {method: any, number: 1, failoverQuorum: true}
  storage: {storageClass: curve-block, size: 1Gi}
  backup:
    # Stops one standby for the snapshot. Recovery from an online snapshot needs a WAL archive.
    volumeSnapshot: {className: curve-block, online: false}
