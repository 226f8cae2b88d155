# Tells KubeVirt's data importer (CDI) how to use the class curve-block. Untested: Curve's tests do
# not run KubeVirt.
#
# CDI creates an empty profile for a driver that it does not know, and a DataVolume without access
# modes then fails. Importing into a raw device needs the container runtime's setting
# device_ownership_from_security_context.
apiVersion: cdi.kubevirt.io/v1beta1
kind: StorageProfile
metadata:
  # The name of the StorageClass.
  name: curve-block
spec:
  claimPropertySets:
  # Live migration attaches a disk to two nodes at once.
  - accessModes: [ReadWriteMany]
    volumeMode: Block
  - accessModes: [ReadWriteOnce]
    volumeMode: Block
  - accessModes: [ReadWriteOnce]
    volumeMode: Filesystem
  cloneStrategy: csi-clone
  dataImportCronSourceFormat: snapshot
