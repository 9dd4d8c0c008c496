# For deploy/compose.yaml; elsewhere take the scrape job, with your nodes' HTTP addresses.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  # The alerts know the nodes by this name.
  - job_name: raftq
    scheme: https
    tls_config:
      ca_file: /run/secrets/ca.crt
    authorization:
      credentials_file: /run/secrets/token
    static_configs:
      - targets:
          - n1:7611
          - n2:7611
          - n3:7611
# Each extra Raft group needs its number as a label. For the profile `groups`, enable these lines:
#     - targets: ["g1-n1:7611", "g1-n2:7611", "g1-n3:7611"]
#       labels: {group: "1"}
