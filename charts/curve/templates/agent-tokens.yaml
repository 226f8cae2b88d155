{{- $scope := dict "root" . "component" "agent" }}
# All agents share one ServiceAccount. Each node's credential is readable only by the account
# curve.NAMESPACE.CLUSTER.node.NODE, and this policy gives an agent tokens only for its own node's.
# The API server adds the node's name to the token of every pod.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: curve-agent-tokens
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [serviceaccounts/token]}
  matchConditions:
  - name: agent
    expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:curve-agent'
  validations:
  - expression: >-
      has(request.userInfo.extra) && 'authentication.kubernetes.io/node-name' in request.userInfo.extra &&
      request.userInfo.extra['authentication.kubernetes.io/node-name'] == [request.name.split('.', 5)[4]]
    message: an agent may use only the account of its own node
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: curve-agent-tokens
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
spec:
  policyName: curve-agent-tokens
  validationActions: [Deny]
