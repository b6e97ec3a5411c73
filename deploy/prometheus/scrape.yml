# An example Prometheus configuration for three nodes. The targets are their `metrics-listen`
# addresses, here those of docker-compose.yml and `kvnode dev`. For nodes with TLS, uncomment the
# last lines.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml
  - alerts.yml

scrape_configs:
  # The alerts depend on this job name.
  - job_name: quorate
    static_configs:
      - targets:
          - 127.0.0.1:7451
          - 127.0.0.1:7452
          - 127.0.0.1:7453
    # scheme: https
    # tls_config:
    #   ca_file: ca.crt
    #   cert_file: client-prometheus.crt
    #   key_file: client-prometheus.key
