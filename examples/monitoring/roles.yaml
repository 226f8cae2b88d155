# Roles for `kubectl curve` on the CurveCluster curve/demo.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: curve-demo-admin, namespace: curve}
rules:
- {apiGroups: [""], resources: [secrets], resourceNames: [demo-admin], verbs: [get]}
- {apiGroups: [""], resources: [pods/portforward], verbs: [get, create]}
- {apiGroups: [""], resources: [pods], verbs: [list]}
- {apiGroups: [curve.io], resources: [curveclusters], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: curve-demo-viewer, namespace: curve}
rules:
- {apiGroups: [""], resources: [secrets], resourceNames: [demo-viewer-tls], verbs: [get]}
# Not all pods: an iSCSI gateway may have no authentication.
- apiGroups: [""]
  resources: [pods/portforward]
  resourceNames: [demo-mds-0, demo-mds-1, demo-mds-2, demo-mds-3, demo-mds-4]
  verbs: [get, create]
- {apiGroups: [curve.io], resources: [curveclusters], verbs: [list]}
