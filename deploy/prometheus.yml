# Scrape targets for Prometheus in docker-compose.yml: the four nodes and all further members,
# discovered by their compose service names.
global:
  scrape_interval: 10s

scrape_configs:
  - job_name: shoal
    dns_sd_configs:
      - names: [node0, node1, node2, node3, member]
        type: A
        port: 7700
        refresh_interval: 15s
