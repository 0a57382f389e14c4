global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [/etc/prometheus/alerts.yaml]

scrape_configs:
  # One job per cluster. Alerts and dashboards identify a cluster by its job, whose name must start with raftkv.
  - job_name: raftkv
    file_sd_configs:
      - files: [/etc/prometheus/nodes.yaml]
    relabel_configs:
      - source_labels: [__address__]
        regex: (.+):\d+
        target_label: instance
