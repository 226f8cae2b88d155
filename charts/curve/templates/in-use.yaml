{{- $scope := dict "root" . "component" "operator" }}
# Refuses to delete what volumes in use need: the chart's workloads with their accounts, and their
# namespace. The operator maintains the namespace's annotations.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: curve-in-use
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
  annotations:
    {{- include "curve.notPruned" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [namespaces, serviceaccounts, configmaps]}
    - {apiGroups: [apps], apiVersions: [v1], operations: [DELETE], resources: [daemonsets, deployments]}
    - {apiGroups: [rbac.authorization.k8s.io], apiVersions: [v1], operations: [DELETE], resources: [roles, rolebindings]}
  matchConditions:
  - name: needed
    expression: >-
      request.kind.kind == 'Namespace' ||
      oldObject.metadata.name.matches('^curve-(agent|holder|csi-node|csi-controller|operator|in-use)$')
  variables:
  - name: metadata
    expression: "request.kind.kind == 'Namespace' ? dyn(oldObject.metadata) : dyn(namespaceObject.metadata)"
  - name: annotations
    expression: "has(variables.metadata.annotations) ? variables.metadata.annotations : {}"
  validations:
  - expression: "!('curve.io/in-use' in variables.annotations)"
    messageExpression: >-
      'Curve volumes are in use, for example by pod ' + string(variables.annotations['curve.io/in-use']) +
      ': stop those pods first. To make their IO fail instead, delete the ValidatingAdmissionPolicyBinding curve-in-use'
    reason: Forbidden
  - expression: "request.kind.kind != 'Namespace' || !('curve.io/master-key-copy' in variables.annotations)"
    messageExpression: >-
      'Secret ' + string(variables.annotations['curve.io/master-key-copy']) +
      ' in this namespace may have the last copy of a master key: save it, and uninstall the chart first'
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: curve-in-use
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
  annotations:
    {{- include "curve.notPruned" . | nindent 4 }}
spec:
  policyName: curve-in-use
  validationActions: [Deny]
---
# Stops "helm uninstall" before it deletes anything. Helm first deletes the operator's ConfigMap of
# this name, which the policy refuses. A Job would fail later, when Helm has already stored the release
# as "uninstalling", and no longer upgrades it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: curve-in-use
  namespace: {{ .Release.Namespace }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
