{{- $scope := dict "root" . "component" "csi-controller" }}
# Permissions of the sidecars. The driver itself only lists CurveClusters and reads their connection
# Secrets, to which the operator grants access by name. Of upstream's rules, only the resizer's access
# to all pods is left out: it does not watch them with --handle-volume-inuse-error=false.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: curve-csi-controller
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
  annotations:
    {{- include "curve.notPruned" $ | nindent 4 }}
rules:
- apiGroups: [curve.io]
  resources: [curveclusters]
  verbs: [list]
# A claim is told why its pool or file system is not ready.
- apiGroups: [curve.io]
  resources: [curvepools, curvefilesystems]
  verbs: [get]
- apiGroups: [""]
  resources: [persistentvolumes]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [get, list, watch, update, patch]
- apiGroups: [""]
  resources: [persistentvolumeclaims/status]
  verbs: [patch]
- apiGroups: [""]
  resources: [events]
  verbs: [get, list, watch, create, update, patch]
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, list, watch]
- apiGroups: [storage.k8s.io]
  resources: [storageclasses, csinodes, volumeattributesclasses]
  verbs: [get, list, watch]
- apiGroups: [storage.k8s.io]
  resources: [volumeattachments]
  verbs: [get, list, watch, patch]
- apiGroups: [storage.k8s.io]
  resources: [volumeattachments/status]
  verbs: [patch]
{{- if include "curve.snapshots" . }}
# The provisioner reads the snapshot that a claim names as its source, and protects it with a
# finalizer during the restore. The rest is for the snapshotter.
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshots]
  verbs: [get, list, watch, update]
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshotclasses]
  verbs: [get, list, watch]
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshotcontents]
  verbs: [get, list, watch, update, patch]
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshotcontents/status]
  verbs: [update, patch]
- apiGroups: [groupsnapshot.storage.k8s.io]
  resources: [volumegroupsnapshotclasses]
  verbs: [get, list, watch]
- apiGroups: [groupsnapshot.storage.k8s.io]
  resources: [volumegroupsnapshotcontents]
  verbs: [get, list, watch, update, patch]
- apiGroups: [groupsnapshot.storage.k8s.io]
  resources: [volumegroupsnapshotcontents/status]
  verbs: [update, patch]
{{- end }}
{{- if (.Values.snapshotMetadata | default dict).enabled }}
# The metadata sidecar reads the audience that its callers' tokens must have.
- apiGroups: [cbt.storage.k8s.io]
  resources: [snapshotmetadataservices]
  resourceNames: [block.csi.curve.io]
  verbs: [get]
# It checks that its caller may read the VolumeSnapshots of the namespace.
- apiGroups: [authentication.k8s.io]
  resources: [tokenreviews]
  verbs: [create]
- apiGroups: [authorization.k8s.io]
  resources: [subjectaccessreviews]
  verbs: [create]
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: curve-csi-controller
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
  annotations:
    {{- include "curve.notPruned" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: curve-csi-controller
subjects:
- kind: ServiceAccount
  name: curve-csi-controller
  namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: curve-csi-controller
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get, list, watch, create, update, patch, delete]
- apiGroups: [storage.k8s.io]
  resources: [csistoragecapacities]
  verbs: [get, list, watch, create, update, patch, delete]
# Capacity objects are owned by the Deployment, which is found through the pod.
- apiGroups: [""]
  resources: [pods]
  verbs: [get]
- apiGroups: [apps]
  resources: [replicasets]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: curve-csi-controller
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: curve-csi-controller
subjects:
- kind: ServiceAccount
  name: curve-csi-controller
  namespace: {{ .Release.Namespace }}
