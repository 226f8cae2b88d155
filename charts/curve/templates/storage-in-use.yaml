{{- $scope := dict "root" . "component" "operator" }}
# Keeps a cluster running while its namespace is being deleted and its volumes are still in use. A
# finalizer cannot keep a pod running, so this policy refuses to delete the cluster's objects
# instead. EndpointSlices have the labels of their Service. The operator maintains status.inUse.
# Also keeps the claims of a cluster, because a StatefulSet would replace them with blank ones.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: curve-storage-in-use
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
spec:
  failurePolicy: Ignore
  paramKind: {apiVersion: curve.io/v1alpha1, kind: CurveCluster}
  matchConstraints:
    objectSelector:
      matchExpressions:
      - {key: curve.io/cluster, operator: Exists}
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods, services, secrets, persistentvolumeclaims]}
    - {apiGroups: [apps], apiVersions: [v1], operations: [DELETE], resources: [statefulsets]}
    - {apiGroups: [discovery.k8s.io], apiVersions: [v1], operations: [DELETE], resources: [endpointslices]}
  validations:
  - expression: >-
      request.kind.kind == 'PersistentVolumeClaim' ||
      namespaceObject.status.phase != 'Terminating' || has(oldObject.metadata.deletionTimestamp) ||
      oldObject.metadata.labels['curve.io/cluster'] != params.metadata.name ||
      !has(params.status) || !has(params.status.inUse) || !params.status.inUse
    message: the volumes of a CurveCluster in this namespace are in use; its Progressing condition names them
    reason: Forbidden
  - expression: >-
      request.kind.kind != 'PersistentVolumeClaim' || namespaceObject.status.phase == 'Terminating' ||
      oldObject.metadata.labels['curve.io/cluster'] != params.metadata.name || has(params.metadata.deletionTimestamp) ||
      !has(dyn(oldObject).spec.volumeName) ||
      has(dyn(oldObject).spec.storageClassName) && dyn(oldObject).spec.storageClassName == '' ||
      has(params.status) && has(params.status.replacedClaims) &&
      params.status.replacedClaims.exists(pod, params.status.replacedClaims[pod] == dyn(oldObject).metadata.uid) ||
      request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:curve-operator'
    message: this claim has the data of a CurveCluster; to give its server a blank disk, name the pod in spec.replaceDisks
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: curve-storage-in-use
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
spec:
  policyName: curve-storage-in-use
  # Every CurveCluster in the namespace of the request.
  paramRef: {selector: {}, parameterNotFoundAction: Allow}
  validationActions: [Deny]
