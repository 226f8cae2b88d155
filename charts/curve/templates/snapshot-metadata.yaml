{{- $values := .Values.snapshotMetadata | default dict }}
{{- if $values.enabled }}
{{- range list "snapshot.storage.k8s.io/v1" "cbt.storage.k8s.io/v1beta1" }}
{{- if not ($.Capabilities.APIVersions.Has .) }}
{{- fail (printf "snapshotMetadata.enabled is true, but the cluster lacks the API %s: install its CRDs first" .) }}
{{- end }}
{{- end }}
{{- $scope := dict "root" . "component" "csi-controller" }}
{{- $labels := include "curve.labels" (dict "root" . "component" "snapshot-metadata") }}
{{- $host := printf "curve-snapshot-metadata.%s.svc" .Release.Namespace }}
{{- $authority := $values.caCert | default "" | b64enc }}
{{- if ne (empty $values.tlsSecret) (empty $values.caCert) }}
{{- fail "only one of snapshotMetadata.tlsSecret and snapshotMetadata.caCert is set: set both, or neither for a generated certificate" }}
{{- end }}
{{- if not $values.tlsSecret }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace "curve-snapshot-metadata-tls").data }}
{{- if not $data }}
{{- $ca := genCA "curve-snapshot-metadata" 3650 }}
{{- $own := genSignedCert "curve-snapshot-metadata" nil (list $host) 3650 $ca }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $own.Cert) "tls.key" (b64enc $own.Key) }}
{{- end }}
{{- $authority = get $data "ca.crt" }}
# Generated once. The key of its CA is not kept.
apiVersion: v1
kind: Secret
metadata:
  name: curve-snapshot-metadata-tls
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
type: kubernetes.io/tls
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: curve-snapshot-metadata
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  selector:
    {{- include "curve.selector" $scope | nindent 4 }}
  ports:
  - {name: grpc, port: 7500, targetPort: metadata}
---
# Backup tools find the service by the driver's name.
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata:
  name: block.csi.curve.io
  labels:
    {{- $labels | nindent 4 }}
spec:
  address: {{ $host }}:7500
  audience: block.csi.curve.io
  caCert: {{ $authority }}
{{- if (.Values.networkPolicies | default dict).enabled }}
---
# Backup tools run in any namespace. The sidecar authenticates and authorizes each call.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: curve-snapshot-metadata
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "curve.selector" $scope | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: 7500}]
{{- end }}
{{- end }}
