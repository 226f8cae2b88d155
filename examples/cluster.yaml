# A storage cluster that uses a directory on each of three nodes. All other fields have defaults;
# see `kubectl explain curvecluster.spec`.
apiVersion: v1
kind: Namespace
metadata:
  name: curve
---
apiVersion: curve.io/v1alpha1
kind: CurveCluster
metadata:
  name: demo
  namespace: curve
spec:
  nodeSets:
  - name: default
    count: 3
    device: {hostPath: /var/lib/curve, size: 4Gi}
