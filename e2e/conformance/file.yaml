# The file driver, for Kubernetes' external storage suite.
StorageClass: {FromExistingClassName: curve-file}
SnapshotClass: {FromExistingClassName: curve-file}
VolumeAttributesClass: {FromExistingClassName: conformance-file}
DriverInfo:
  Name: file.csi.curve.io
  SupportedSizeRange: {Min: 320Mi}
  # The largest file that the IO specs write.
  MaxFileSize: 104857600
  SupportedMountOption: {noatime: {}}
  Capabilities:
    capacity: true
    capReadOnlyMany: true
    controllerExpansion: true
    exec: true
    fsGroup: true
    multiplePVsSameID: true
    multipods: true
    offlineExpansion: true
    onlineExpansion: true
    persistence: true
    pvcDataSource: true
    readWriteOncePod: true
    RWX: true
    snapshotDataSource: true
    volumeMountGroup: true
  StressTestOptions: {NumPods: 3, NumRestarts: 3}
  VolumeSnapshotStressTestOptions: {NumPods: 2, NumSnapshots: 3}
  VolumeModifyStressTestOptions: {NumPods: 3}
