# A volume as a raw block device, without a file system. `kubectl logs raw-demo` ends with OK.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raw-demo
spec:
  accessModes: [ReadWriteOnce]
  volumeMode: Block
  storageClassName: curve-block
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata:
  name: raw-demo
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: demo
    # Image of the local test cluster. Elsewhere, use any image with a shell and coreutils, such as
    # debian:12.
    image: localhost/curve-test:dev
    imagePullPolicy: IfNotPresent
    command: [/bin/sh, -c]
    args:
    - |
      set -eu
      dd if=/dev/urandom of=/tmp/pattern bs=1M count=16 2>/dev/null
      dd if=/tmp/pattern of=/dev/data bs=1M oflag=direct conv=fsync 2>/dev/null
      read=$(dd if=/dev/data bs=1M count=16 iflag=direct 2>/dev/null | sha256sum)
      [ "$(sha256sum < /tmp/pattern)" = "$read" ]
      echo "16 MiB written and read back from a raw device: OK"
      exec sleep infinity
    volumeDevices:
    - {name: data, devicePath: /dev/data}
  volumes:
  - name: data
    persistentVolumeClaim: {claimName: raw-demo}
