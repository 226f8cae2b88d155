# Scrapes the chart's pods and the CurveCluster curve/demo. Repeat the last three jobs for each cluster.
scrape_configs:
- job_name: curve-system
  scheme: https
  honor_labels: true
  tls_config:
    server_name: metrics.curve.internal
    ca_file: /etc/curve/curve-system-metrics-tls/ca.crt
    cert_file: /etc/curve/curve-system-metrics-tls/tls.crt
    key_file: /etc/curve/curve-system-metrics-tls/tls.key
  kubernetes_sd_configs:
  - role: pod
    namespaces: {names: [curve-system]}
    selectors: [{role: pod, label: "app.kubernetes.io/component in (operator,agent,csi-controller,csi-node)"}]
  relabel_configs: &relabel
  - {source_labels: [__meta_kubernetes_pod_container_port_name], regex: metrics, action: keep}
  - {source_labels: [__meta_kubernetes_pod_phase], regex: Failed|Succeeded, action: drop}
  - {source_labels: [__meta_kubernetes_pod_name], target_label: instance}
  - {source_labels: [__meta_kubernetes_pod_node_name], target_label: node}
  - {source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_component], target_label: curve_component}
  - source_labels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_curve_io_cluster]
    separator: /
    regex: (.+/.+)
    target_label: curve_cluster
- job_name: curve-demo-mds
  scheme: https
  honor_labels: true
  tls_config:
    server_name: mds.curve.internal
    ca_file: /etc/curve/demo-scraper-tls/ca.crt
    cert_file: /etc/curve/demo-scraper-tls/tls.crt
    key_file: /etc/curve/demo-scraper-tls/tls.key
  kubernetes_sd_configs:
  - role: pod
    namespaces: {names: [curve]}
    selectors: [{role: pod, label: "curve.io/cluster=demo,app.kubernetes.io/component=mds"}]
  relabel_configs: *relabel
- job_name: curve-demo-chunkserver
  scheme: https
  honor_labels: true
  tls_config:
    server_name: chunkserver.curve.internal
    ca_file: /etc/curve/demo-scraper-tls/ca.crt
    cert_file: /etc/curve/demo-scraper-tls/tls.crt
    key_file: /etc/curve/demo-scraper-tls/tls.key
  kubernetes_sd_configs:
  - role: pod
    namespaces: {names: [curve]}
    selectors: [{role: pod, label: "curve.io/cluster=demo,app.kubernetes.io/component in (chunkserver,metaserver)"}]
  relabel_configs: *relabel
- job_name: curve-demo-iscsi
  scheme: https
  honor_labels: true
  tls_config:
    server_name: admin.curve.internal
    ca_file: /etc/curve/demo-scraper-tls/ca.crt
    cert_file: /etc/curve/demo-scraper-tls/tls.crt
    key_file: /etc/curve/demo-scraper-tls/tls.key
  kubernetes_sd_configs:
  - role: pod
    namespaces: {names: [curve]}
    selectors: [{role: pod, label: "curve.io/client-of=demo"}]
  relabel_configs: *relabel
