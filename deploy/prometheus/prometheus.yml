# The Prometheus configuration of deploy/compose.cluster.yaml.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The dashboards and alert rules expect this job name.
  - job_name: boomerang
    scheme: https
    tls_config:
      ca_file: /etc/boomerang/ca.pem
    # Without a key, the metrics have no namespace or queue names.
    authorization:
      credentials_file: /etc/boomerang/api-key
    static_configs:
      - targets: ["node-1:9974", "node-2:9974", "node-3:9974"]
