global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml

scrape_configs:
  - job_name: tq # use one job per cluster, because the rules and the dashboard identify clusters by job
    scheme: https
    tls_config: {ca_file: /etc/tq/ca.pem}
    authorization: {credentials_file: /etc/tq/prometheus.key} # tq keys create --name prometheus --role viewer
    static_configs:
      - targets: ["broker1:9091", "broker2:9091", "broker3:9091"]

  - job_name: tq-workers # the rules recognize workers by the word "worker" in the job's name
    static_configs:
      - targets: ["worker:9191"] # tq worker --metrics 0.0.0.0:9191
