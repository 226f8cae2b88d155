# A shared file system, and a ReadWriteMany volume in it that two pods mount. The cluster needs
# metaservers:
#   kubectl -n curve patch curvecluster demo --type merge -p '{"spec": {"metaserver": {}}}'
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata:
  name: shared
  namespace: curve
spec:
  cluster: demo
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: shared
spec:
  accessModes: [ReadWriteMany]
  storageClassName: curve-file
  resources: {requests: {storage: 1Gi}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shared
spec:
  replicas: 2
  selector: {matchLabels: {app: shared}}
  template:
    metadata: {labels: {app: shared}}
    spec:
      containers:
      - name: main
        image: debian:12
        command: [sh, -c, 'while sleep 5; do echo "$HOSTNAME was here" >> /shared/log; done']
        volumeMounts: [{name: shared, mountPath: /shared}]
      volumes: [{name: shared, persistentVolumeClaim: {claimName: shared}}]
