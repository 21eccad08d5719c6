# An example configuration of Prometheus for Holdfast. Replace the names and ports with yours.
global:
  scrape_interval: 10s
  evaluation_interval: 10s

rule_files:
  - alerts.yml

scrape_configs:
  # List all replicas, standbys too, or the alert that nobody leads cannot work.
  - job_name: holdfast
    # The dashboards' amounts need the replicas' token. The alerts do not.
    # authorization: {credentials_file: node-health.token}
    # So that a hijacked replica cannot flood Prometheus. Never set honor_labels, or it could pose as a signer.
    sample_limit: 10000
    static_configs:
      # Add these names to `names` in [health] of each replica, and to `health_names` of each signer.
      - targets: ["replica-a.example:9737", "replica-b.example:9737"]
  # The alerts select this job by its name. Scrape the signers directly, and not through a replica's machine.
  - job_name: holdfast-signer
    # authorization: {credentials_file: signer-health.token}
    static_configs:
      - targets: ["signer-1.example:9912", "signer-2.example:9912"]
  # Delete this job if you run no separate fronts.
  - job_name: holdfast-front
    sample_limit: 10000
    static_configs:
      - targets: ["front-1.example:9739", "front-2.example:9739"]
  # Delete this job if you run no gateways.
  - job_name: holdfast-gateway
    sample_limit: 10000
    static_configs:
      - targets: ["gateway-1.example:9741", "gateway-2.example:9741"]
  # Prometheus's node exporter, on the machines of Postgres and bitcoind. The signers report their own disks.
  - job_name: holdfast-disks
    static_configs:
      - targets: ["postgres-1.example:9100", "bitcoind-1.example:9100"]

# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: ["alertmanager.example:9093"]
