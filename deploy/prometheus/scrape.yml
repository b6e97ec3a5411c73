# How Prometheus scrapes three nodes, with the rules and alerts beside this file. The addresses are
# the `metrics-listen` of the nodes: here those of docker-compose.yml and of `kvnode dev`. For nodes
# with TLS the job needs the lines at the end.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml
  - alerts.yml

scrape_configs:
  # The alerts look for this name of the job.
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
