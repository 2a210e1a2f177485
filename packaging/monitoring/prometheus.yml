# Scrapes one cluster. Keep alerts.yml in the same directory and run: prometheus --config.file=prometheus.yml
# List each member's metrics port (--listen-metrics-urls) under targets. It needs no credential, and serves no keys.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The node exporters of the hosts that run tercet-backup.timer.
  - job_name: tercet-backup
    static_configs:
      - targets: ["localhost:9100"]

  - job_name: tercet
    static_configs:
      - targets: ["127.0.0.1:2381"]

# To send alerts to Alertmanager:
# alerting:
#   alertmanagers:
#     - static_configs: [{targets: ["127.0.0.1:9093"]}]
