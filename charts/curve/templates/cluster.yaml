{{- include "curve.checkCluster" . }}
{{- $cluster := include "curve.cluster" . | fromJson }}
{{- if $cluster.create }}
{{- if ne $cluster.namespace .Release.Namespace }}
{{- /* Helm refuses to take over a namespace that it did not create. */}}
{{- $existing := lookup "v1" "Namespace" "" $cluster.namespace }}
{{- if or (not $existing) (include "curve.isOwn" (dict "root" . "object" $existing)) }}
---
apiVersion: v1
kind: Namespace
metadata:
  name: {{ quote $cluster.namespace }}
  {{- include "curve.kept" . | nindent 2 }}
{{- end }}
{{- end }}
---
apiVersion: curve.io/v1alpha1
kind: CurveCluster
metadata:
  name: {{ quote $cluster.name }}
  namespace: {{ quote $cluster.namespace }}
  {{- include "curve.kept" . | nindent 2 }}
    {{- /* Keeps the cluster from being ready until the operator of this release has updated it. */}}
    curve.io/operator-image: {{ include "curve.image" . | quote }}
spec:
  {{- toYaml $cluster.spec | nindent 2 }}
{{- end }}
{{- range $kind, $entries := dict "CurvePool" .Values.pools "CurveFileSystem" .Values.fileSystems }}
{{- range $entries }}
---
apiVersion: curve.io/v1alpha1
kind: {{ $kind }}
metadata:
  name: {{ quote .name }}
  namespace: {{ quote $cluster.namespace }}
  {{- include "curve.kept" $ | nindent 2 }}
spec:
  {{- set (.spec | default dict | deepCopy) "cluster" $cluster.name | toYaml | nindent 2 }}
{{- end }}
{{- end }}
