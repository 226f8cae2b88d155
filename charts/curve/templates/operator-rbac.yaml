{{- $scope := dict "root" . "component" "operator" }}
# A CurveCluster may be in any namespace, so these permissions are cluster-wide.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: curve-operator
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
  annotations:
    {{- include "curve.notPruned" $ | nindent 4 }}
rules:
- apiGroups: [curve.io]
  resources: [curveclusters, curvepools, curvefilesystems, curveiscsitargets, curvebackupschedules, curverestores,
    curvesnapshotschedules, curvetenants, curvewarmups, curvenamespacerestores, curvestandbys, curveimports,
    curveexports]
  verbs: [get, list, watch, patch]
# One for each claim of a CurveNamespaceRestore.
- apiGroups: [curve.io]
  resources: [curverestores]
  verbs: [create]
- apiGroups: [curve.io]
  resources: [curveclusters/status, curvepools/status, curvefilesystems/status, curveiscsitargets/status,
    curvebackupschedules/status, curverestores/status, curvesnapshotschedules/status, curvetenants/status,
    curvewarmups/status, curvenamespacerestores/status, curvestandbys/status, curveimports/status, curveexports/status]
  verbs: [patch]
- apiGroups: [curve.io]
  resources: [curveclusters/finalizers, curveiscsitargets/finalizers, curvebackupschedules/finalizers,
    curvenamespacerestores/finalizers, curvestandbys/finalizers]
  verbs: [update]
- apiGroups: [apps]
  resources: [statefulsets, deployments]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [services]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [serviceaccounts]
  verbs: [get, create, patch]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, list, watch, create, patch]
# GKE admits pods of a system priority class only in a namespace that has a quota for that class.
- apiGroups: [""]
  resources: [resourcequotas]
  verbs: [get, create, patch]
# Certificates of each cluster, in its namespace.
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, create, patch, delete]
- apiGroups: [""]
  resources: [pods]
  # delete: servers whose storage is discarded, outdated agents, and the pods of a lost node.
  # patch: sets the zone annotation, and lets a chunkserver return to a cordoned node.
  verbs: [list, watch, patch, delete]
# A rolling update goes through eviction, so that it respects disruption budgets.
- apiGroups: [""]
  resources: [pods/eviction]
  verbs: [create]
- apiGroups: [""]
  resources: [nodes]
  # patch: the labels that keep pods with their local volumes, and agents with the pods that use them.
  verbs: [get, list, watch, patch]
{{- if dig "enabled" true (.Values.nodeLoss | default dict) }}
# Marking the pods of a lost node as disrupted, and detaching their fenced volumes.
- apiGroups: [""]
  resources: [nodes/status, pods/status]
  verbs: [patch]
- apiGroups: [storage.k8s.io]
  resources: [volumeattachments]
  verbs: [delete]
{{- end }}
# Local PersistentVolumes, the servers' claims, and those for iSCSI, backups and restores.
- apiGroups: [""]
  resources: [persistentvolumes]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [storage.k8s.io]
  resources: [storageclasses]
  verbs: [get, list, watch]
{{- if include "curve.snapshots" . }}
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshots]
  verbs: [list, create, delete]
# The MDS keeps the CLI from deleting their snapshots.
- apiGroups: [snapshot.storage.k8s.io]
  resources: [volumesnapshotcontents]
  verbs: [list, watch]
{{- end }}
# Searching, preparing and erasing storage, backups and restores.
- apiGroups: [batch]
  resources: [jobs, cronjobs]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [batch]
  resources: [cronjobs/finalizers]
  verbs: [update]
# A cluster that is being deleted, alone or with its namespace, waits for its attached volumes.
- apiGroups: [""]
  resources: [namespaces]
  verbs: [get]
- apiGroups: [storage.k8s.io]
  resources: [volumeattachments]
  verbs: [list]
# The annotations that in-use.yaml reads.
- apiGroups: [""]
  resources: [namespaces]
  resourceNames: [{{ quote .Release.Namespace }}]
  verbs: [patch]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: curve-operator
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
  annotations:
    {{- include "curve.notPruned" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: curve-operator
subjects:
- kind: ServiceAccount
  name: curve-operator
  namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: curve-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
rules:
# Connection Secrets for the CSI driver and the agents, and the Roles that grant access to them.
- apiGroups: [""]
  resources: [secrets]
  verbs: [list, watch]
# Each node's Secret has an account. The operator can grant tokens for them only if it may make them.
- apiGroups: [""]
  resources: [serviceaccounts]
  verbs: [list, watch, delete]
- apiGroups: [""]
  resources: [serviceaccounts/token]
  verbs: [create]
- apiGroups: [rbac.authorization.k8s.io]
  resources: [roles, rolebindings]
  verbs: [get, list, watch, create, patch, delete]
# The room for local volumes on each storage node.
- apiGroups: [storage.k8s.io]
  resources: [csistoragecapacities]
  verbs: [list, create, patch, delete]
# The rolling update of the agents, and the pods that check whether an agent can be replaced.
- apiGroups: [apps]
  resources: [daemonsets]
  verbs: [list, watch]
- apiGroups: [apps]
  resources: [controllerrevisions]
  verbs: [list]
- apiGroups: [""]
  resources: [pods]
  verbs: [create]
- apiGroups: [""]
  resources: [pods/status]
  verbs: [patch]
# The ConfigMap of the hook in in-use.yaml.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get, create]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get, create, patch, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: curve-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: curve-operator
subjects:
- kind: ServiceAccount
  name: curve-operator
  namespace: {{ .Release.Namespace }}
