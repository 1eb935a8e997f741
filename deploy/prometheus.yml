# Prometheus configuration for docker-compose.yml (profile prometheus). docs/reference/metrics.md describes the
# metrics.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: mq9-broker
    metrics_path: /metrics
    static_configs:
      - targets: ["broker1:8222", "broker2:8222", "broker3:8222"]
  - job_name: mq9-meta
    metrics_path: /metrics
    static_configs:
      - targets: ["meta1:8322", "meta2:8322", "meta3:8322"]
