# Four nodes of one mesh, each with its own volume: docker compose up
#
# `genesis` creates the mesh once: it writes each node's directory into that node's volume and exits.
# From then on the nodes share only the network, like nodes on four machines. They use mutual TLS
# on port 7400 and accept joining nodes on port 7500.
# Show the status:    docker compose exec node0 shoal status /data
# Start over:         docker compose down --volumes
# More members:       docker compose --profile members up --detach --scale member=3
# Monitoring:         docker compose --profile monitoring up --detach, then http://127.0.0.1:3000
# With GPUs:          deploy/compose.cuda.yml; on several machines: docs/deploy.md

x-node: &node
  image: shoal
  command: ["run", "/data"]
  depends_on:
    genesis:
      condition: service_completed_successfully
  environment:
    SHOAL_NODE__LISTEN: 0.0.0.0:7400
    # Unencrypted and not published. It is meant for Prometheus, but anyone who can reach the
    # containers' network can read it, including every user of this machine.
    SHOAL_NODE__METRICS: 0.0.0.0:7700
    SHOAL_LOG__FORMAT: json
  healthcheck:
    # The Inspect port is unencrypted, so it listens only on the container's loopback.
    test: ["CMD", "shoal", "health", "127.0.0.1:7600"]
    interval: 15s
    timeout: 15s
    retries: 3
    start_period: 60s
  # A stopped node finishes its step and flushes pending writes. A killed node also recovers.
  stop_grace_period: 20s
  # A crashed node restarts from its volume; one that was stopped or killed by hand does not.
  restart: unless-stopped
  init: true
  read_only: true
  tmpfs: [/tmp]
  # A node shares its model with its training process here; Docker's default is 64 MB.
  shm_size: 2gb
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  genesis:
    image: shoal
    build: .
    # `docker compose up` runs this each time; an existing mesh is left unchanged.
    entrypoint: ["/bin/sh", "-c"]
    command:
      - test -e /mesh/node3/node.toml || exec shoal init /mesh --nodes 4 --host 'node{index}'
    volumes:
      - node0:/mesh/node0
      - node1:/mesh/node1
      - node2:/mesh/node2
      - node3:/mesh/node3
    network_mode: none
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  node0:
    <<: *node
    volumes: ["node0:/data"]
    ports: ["127.0.0.1:${NODE0_PORT:-7400}:7400"]

  node1:
    <<: *node
    volumes: ["node1:/data"]
    ports: ["127.0.0.1:${NODE1_PORT:-7401}:7400"]

  node2:
    <<: *node
    volumes: ["node2:/data"]
    ports: ["127.0.0.1:${NODE2_PORT:-7402}:7400"]

  node3:
    <<: *node
    volumes: ["node3:/data"]
    ports: ["127.0.0.1:${NODE3_PORT:-7403}:7400"]

  # Creates a new invitation for the members below on each start, using node0's key and network.
  # It grants access to the mesh, so it is stored in a volume that only these services mount.
  invitation:
    profiles: [members]
    image: shoal
    depends_on:
      node0:
        condition: service_healthy
    network_mode: service:node0
    entrypoint: ["/bin/sh", "-c"]
    command:
      - umask 077 && shoal invite /data --uses 255 --ttl 24h > /invitation/new &&
        mv /invitation/new /invitation/line
    volumes: ["node0:/data", "invitation:/invitation"]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  # Scale this with --scale; each member has its own volume and key. A recreated container gets a
  # new host name, so it announces its name and address at each start.
  member:
    <<: *node
    profiles: [members]
    depends_on:
      invitation:
        condition: service_completed_successfully
    entrypoint: ["/bin/sh", "-c"]
    command:
      - export SHOAL_NODE__NAME="$$(hostname)" SHOAL_NODE__ADVERTISE="$$(hostname):7400";
        test -e /data/node.toml && exec shoal run /data;
        exec shoal join --dir /data --token "$$(cat /invitation/line)" --data "$$MEMBER_DATA"
        --listen 0.0.0.0:7400 --advertise "$$SHOAL_NODE__ADVERTISE"
    environment:
      SHOAL_NODE__LISTEN: 0.0.0.0:7400
      SHOAL_NODE__METRICS: 0.0.0.0:7700
      SHOAL_LOG__FORMAT: json
      # All these containers have one operator.
      SHOAL_POLICY__ALLOW_READABLE_UPDATES: "true"
      # builtin:I/N, or a path, such as that of a folder that you mount.
      MEMBER_DATA: ${MEMBER_DATA:-builtin:0/1}
    volumes: ["/data", "invitation:/invitation:ro"]

  prometheus:
    profiles: [monitoring]
    image: prom/prometheus:v3.5.0
    volumes:
      - ./deploy/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - prometheus:/prometheus
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  # Anyone on this machine can view it anonymously; there is no login.
  grafana:
    profiles: [monitoring]
    image: grafana/grafana:12.1.0
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/shoal/dashboards/shoal.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    volumes:
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/grafana/shoal.json:/etc/shoal/dashboards/shoal.json:ro
      - grafana:/var/lib/grafana
    restart: unless-stopped
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

volumes:
  invitation:
  prometheus:
  grafana:
  node0:
  node1:
  node2:
  node3:
