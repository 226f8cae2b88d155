# A 1 GiB volume with three replicas, and a pod that writes a file, reads it back with direct IO and
# compares checksums. `kubectl logs block-demo` ends with OK.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: block-demo
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: curve-block
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata:
  name: block-demo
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
      if [ -e /data/sum ]; then echo "found what an earlier pod wrote"; cat /data/sum; fi
      dd if=/dev/urandom of=/data/file bs=1M count=64 conv=fsync 2>/dev/null
      wrote=$(sha256sum < /data/file)
      read=$(dd if=/data/file iflag=direct bs=1M 2>/dev/null | sha256sum)
      [ "$wrote" = "$read" ]
      echo "$wrote" > /data/sum
      sync
      echo "64 MiB written and read back from a volume with three replicas: OK"
      exec sleep infinity
    volumeMounts:
    - {name: data, mountPath: /data}
  volumes:
  - name: data
    persistentVolumeClaim: {claimName: block-demo}
