# For a Prometheus without `kubernetes_sd_configs`, such as Debian's. It needs only the cluster's DNS.
# Scrapes the chart's pods and the CurveCluster curve/demo. Repeat the last two jobs for each cluster.
scrape_configs:
- job_name: curve-system
  scheme: https
  tls_config:
    server_name: metrics.curve.internal
    ca_file: /etc/curve/curve-system-metrics-tls/ca.crt
    cert_file: /etc/curve/curve-system-metrics-tls/tls.crt
    key_file: /etc/curve/curve-system-metrics-tls/tls.key
  dns_sd_configs:
  - {names: [_metrics._tcp.curve-metrics.curve-system.svc.cluster.local.], refresh_interval: 15s}
  relabel_configs:
  - {source_labels: [__address__], regex: ".*:7309", replacement: agent, target_label: curve_component}
  - {source_labels: [__address__], regex: ".*:7409", replacement: operator, target_label: curve_component}
  - {source_labels: [__address__], regex: ".*:7509", replacement: csi, target_label: curve_component}
- job_name: curve-demo-mds
  scheme: https
  tls_config: &mds
    server_name: mds.curve.internal
    ca_file: /etc/curve/demo-scraper-tls/ca.crt
    cert_file: /etc/curve/demo-scraper-tls/tls.crt
    key_file: /etc/curve/demo-scraper-tls/tls.key
  http_sd_configs:
  - {url: "https://demo-mds.curve.svc.cluster.local:7109/targets/mds", refresh_interval: 15s, tls_config: *mds}
  relabel_configs: [{replacement: curve/demo, target_label: curve_cluster}]
- job_name: curve-demo-chunkserver
  scheme: https
  tls_config:
    server_name: chunkserver.curve.internal
    ca_file: /etc/curve/demo-scraper-tls/ca.crt
    cert_file: /etc/curve/demo-scraper-tls/tls.crt
    key_file: /etc/curve/demo-scraper-tls/tls.key
  http_sd_configs:
  - {url: "https://demo-mds.curve.svc.cluster.local:7109/targets/chunkserver", refresh_interval: 15s, tls_config: *mds}
  relabel_configs: [{replacement: curve/demo, target_label: curve_cluster}]
