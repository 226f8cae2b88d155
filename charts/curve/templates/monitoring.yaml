{{- $values := .Values.monitoring | default dict }}
{{- $own := include "curve.labels" (dict "root" . "component" "monitoring") | fromYaml }}
{{- $labels := merge (dict) ($values.labels | default dict) $own }}
# Publishes the metrics ports of the chart's pods as DNS SRV records.
apiVersion: v1
kind: Service
metadata:
  name: curve-metrics
  namespace: {{ .Release.Namespace }}
  labels: {{ toJson $own }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ pick $own "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/managed-by" | toJson }}
  ports: [{name: metrics, port: 7309, targetPort: metrics}]
{{- if ($values.podMonitors).enabled }}
{{- $cluster := include "curve.cluster" . | fromJson }}
{{- $clusters := $values.podMonitors.clusters | default list }}
{{- if $cluster.create }}
{{- $clusters = append $clusters $cluster.key }}
{{- end }}
{{- /* One monitor for each certificate and server name, in the namespace of its Secret. */}}
{{- $monitors := list (dict "name" "system" "namespace" .Release.Namespace "secret" "curve-system-metrics-tls" "role" "metrics"
  "match" (dict "app.kubernetes.io/name" "curve") "components" (list "operator" "agent" "csi-controller" "csi-node")) }}
{{- range $key := $clusters | default (list .Values.storageClass.cluster) | uniq }}
{{- range $role, $components := dict "mds" (list "mds") "chunkserver" (list "chunkserver" "metaserver") "admin" (list "iscsi") }}
{{- $label := ternary "curve.io/client-of" "curve.io/cluster" (eq $role "admin") }}
{{- $monitors = append $monitors (dict "name" (printf "%s-%s" (base $key) (first $components)) "namespace" (dir $key) "cluster" $key
  "secret" (printf "%s-scraper-tls" (base $key)) "role" $role "match" (dict $label (base $key)) "components" $components) }}
{{- end }}
{{- end }}
{{- range $monitors }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: curve-{{ .name }}
  namespace: {{ quote .namespace }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{ toJson .match }}
    matchExpressions: [{key: app.kubernetes.io/component, operator: In, values: {{ toJson .components }}}]
  podMetricsEndpoints:
  {{- $monitor := . }}
  {{- range $isOnHost := ternary (list false true) (list false) (eq .role "chunkserver") }}
  - scheme: https
    {{- if not $isOnHost }}
    port: metrics
    {{- end }}
    interval: {{ $values.podMonitors.interval | default "30s" }}
    # Keeps `namespace` that of the claim.
    honorLabels: true
    tlsConfig:
      serverName: {{ $monitor.role }}.curve.internal
      ca: {secret: {name: {{ $monitor.secret }}, key: ca.crt}}
      cert: {secret: {name: {{ $monitor.secret }}, key: tls.crt}}
      keySecret: {name: {{ $monitor.secret }}, key: tls.key}
    relabelings:
    {{- if $isOnHost }}
    # A server on the host network chooses its port, which the operator copies to this annotation.
    - {action: keep, sourceLabels: [__meta_kubernetes_pod_annotation_curve_io_metrics_address], regex: .+}
    - {action: replace, sourceLabels: [__meta_kubernetes_pod_annotation_curve_io_metrics_address], targetLabel: __address__}
    {{- end }}
    - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
    - {action: replace, sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}
    - {action: replace, sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component], targetLabel: curve_component}
    {{- with $monitor.cluster }}
    - {action: replace, replacement: {{ quote . }}, targetLabel: curve_cluster}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
{{- if ($values.rules).enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: curve
  namespace: {{ .Release.Namespace }}
  labels: {{ toJson $labels }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if ($values.dashboards).enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: curve-dashboards
  namespace: {{ .Release.Namespace }}
  labels: {{ merge (dict) $labels (dict "grafana_dashboard" "1") | toJson }}
data:
  {{- range $path, $_ := .Files.Glob "files/dashboards/*.json" }}
  curve-{{ base $path }}: {{ $.Files.Get $path | quote }}
  {{- end }}
{{- end }}
