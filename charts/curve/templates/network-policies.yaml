{{- /* Egress stays open: the addresses of the API server, DNS and S3 differ between installations. */}}
{{- $policies := .Values.networkPolicies | default dict }}
{{- if $policies.enabled }}
{{- $cluster := include "curve.cluster" . | fromJson }}
{{- $namespaces := $policies.namespaces | default list }}
{{- if $cluster.create }}
{{- $namespaces = append $namespaces $cluster.namespace }}
{{- end }}
{{- $hasHostClients := or .Values.agent.hostNetwork (and $cluster.create (eq (($cluster.spec.network).provider | default "") "host")) }}
{{- $labels := include "curve.labels" (dict "root" . "component" "network") }}
{{- range append $namespaces .Release.Namespace | uniq }}
---
# Closes all ports of Curve's pods that no other policy opens.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: curve-metrics
  namespace: {{ quote . }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: curve}}
  policyTypes: [Ingress]
  {{- with $policies.scrapers }}
  ingress:
  - from: {{ toJson . }}
    ports: [{port: 7109}, {port: 7209}, {port: 7309}, {port: 7409}, {port: 7509}, {port: 7609}]
  {{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: curve-storage
  namespace: {{ quote . }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: curve}}
  policyTypes: [Ingress]
  ingress:
  - from:
    - podSelector: {matchLabels: {app.kubernetes.io/name: curve}}
    - podSelector: {matchLabels: {app.kubernetes.io/name: curve}}
      namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote $.Release.Namespace }}}}
    {{- range $policies.clients }}
    - {{ toJson . }}
    {{- end }}
    ports: [{port: 7100}, {port: 7200}]
  {{- if $hasHostClients }}
  # No selector matches a pod on the host network, and its source address depends on the network plugin.
  - ports: [{port: 7100}, {port: 7200}]
  {{- end }}
  - from:
    - podSelector: {matchLabels: {app.kubernetes.io/name: curve, app.kubernetes.io/component: mds}}
    ports: [{port: 7101}]
  - ports: [{port: 3260}]
    {{- with $policies.initiators }}
    from:
    - podSelector: {matchLabels: {app.kubernetes.io/name: curve, app.kubernetes.io/component: iscsi}}
    {{- range . }}
    - {{ toJson . }}
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
