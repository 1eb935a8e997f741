# docker compose up                          three meta nodes, three brokers, and a load balancer
# docker compose down                        remove the containers, and keep the data
#
# Clients use the load balancer: nats://127.0.0.1:4220 on this host, and nats://balancer:4222 in a container.
# The brokers themselves are at nats://127.0.0.1:4222, :4223 and :4224.
#
# For other services, first change the profile in the file .env:
# COMPOSE_PROFILES=agent                     the cluster, and an example agent
# COMPOSE_PROFILES=prometheus                the cluster, and Prometheus on http://127.0.0.1:9090
# COMPOSE_PROFILES=single                    one broker without a cluster: nats://127.0.0.1:4222
#
# `docker compose --profile NAME up` works too. Compose does not remember it, so end with `docker compose --profile "*" down`.
#
# From one broker to the cluster, with all data: `docker compose --profile single down`, then `up` with the profile `cluster`.
#
# deploy/compose-mqtt.yml adds ports for MQTT clients. There are such files for AMQP, HTTP and Kafka too.
# deploy/compose-meta5.yml adds two meta nodes.
#
# All ports are published only on localhost. Therefore clients need credentials only if you set MQ9_TOKEN, or MQ9_USER and
# MQ9_PASSWORD. The environment variables MQ9_CLUSTER_TOKEN and MQ9_META_SECRET
# contain the secrets of the cluster. If they are not set, the first start generates the secrets and stores
# them in the volume `keys`. See docs/run/deploy.md.
name: mq9

x-image: &image
  image: mq9:${MQ9_VERSION:-0.11.0}
  build: .
  pull_policy: never  # builds the image only if this tag does not exist; `up --build` replaces it

x-node: &node
  <<: *image
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  networks: [cluster]

x-member: &member
  <<: *node
  profiles: &cluster-profiles [cluster, agent, prometheus]

x-meta-environment: &meta-environment
  MQ9_META_MEMBERS: meta1=meta1,meta2=meta2,meta3=meta3
  MQ9_META_ALLOW_NETWORK_DISK: ${MQ9_ALLOW_NETWORK_DISK:-false}
  MQ9_META_HOST: 0.0.0.0
  MQ9_META_RAFT_HOST: 0.0.0.0
  # Seconds after which the replicas of a missing broker are rebuilt. 0: never; -1: no change.
  MQ9_META_REBUILD_AFTER_S: ${MQ9_META_REBUILD_AFTER_S:--1}
  # From the environment of `docker compose`. If a variable is empty, the entry point reads the file.
  MQ9_META_TOKEN: ${MQ9_CLUSTER_TOKEN:-}
  MQ9_META_TOKEN_FILE: /run/mq9/cluster-token
  MQ9_META_SECRET: ${MQ9_META_SECRET:-}
  MQ9_META_SECRET_FILE: /run/mq9/meta-secret
  # Only set during a rotation: see docs/run/secrets.md.
  MQ9_META_TOKEN_ALTERNATE: ${MQ9_CLUSTER_TOKEN_ALTERNATE:-}
  MQ9_META_SECRET_ALTERNATE: ${MQ9_META_SECRET_ALTERNATE:-}

x-meta: &meta
  <<: *member
  command: [meta]
  # All meta nodes start at the same time, because they create the cluster together.
  depends_on:
    keys: { condition: service_completed_successfully }
  # With --in-sync, a healthy node also has its data, so that you can stop the next one.
  healthcheck: &health
    test: [CMD, mq9-healthcheck, meta, --in-sync]
    interval: 30s  # the engine needs much more processor time to start a check than the check itself
    timeout: 5s
    retries: 3
    start_period: 300s
    start_interval: 1s
  stop_grace_period: 20s

x-broker-environment: &broker-environment
  MQ9_META: meta1:9323,meta2:9323,meta3:9323
  MQ9_ALLOW_NETWORK_DISK: ${MQ9_ALLOW_NETWORK_DISK:-false}  # volumes on NFS or SMB can corrupt the data
  MQ9_FIRST_BROKER: broker1
  MQ9_PEER_HOST: 0.0.0.0
  MQ9_CLUSTER_TOKEN: ${MQ9_CLUSTER_TOKEN:-}
  MQ9_CLUSTER_TOKEN_FILE: /run/mq9/cluster-token
  MQ9_USER: ${MQ9_USER:-}
  MQ9_PASSWORD: ${MQ9_PASSWORD:-}
  MQ9_TOKEN: ${MQ9_TOKEN:-}
  MQ9_CLUSTER_TOKEN_ALTERNATE: ${MQ9_CLUSTER_TOKEN_ALTERNATE:-}
  MQ9_PASSWORD_ALTERNATE: ${MQ9_PASSWORD_ALTERNATE:-}
  MQ9_TOKEN_ALTERNATE: ${MQ9_TOKEN_ALTERNATE:-}
  MQ9_OPEN: "true"  # remove this line before you publish the ports on other addresses

x-broker: &broker
  <<: *member
  command: [broker]
  depends_on:
    meta1: { condition: service_healthy }
    meta2: { condition: service_healthy }
    meta3: { condition: service_healthy }
  healthcheck:
    <<: *health
    test: [CMD, mq9-healthcheck, broker, --in-sync]
  # Clients have 10 s to move, the broker closes the rest over 30 s, and the last commit needs time.
  stop_grace_period: 60s

services:
  keys:
    <<: *image
    profiles: *cluster-profiles
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    entrypoint: [python, -c]
    command:
      - |
        import os, pathlib, secrets
        for name in ("cluster-token", "meta-secret"):
            path = pathlib.Path("/run/mq9", name)
            if not path.exists():
                fresh = path.with_suffix(".new")
                fresh.touch(mode=0o600)
                fresh.write_text(secrets.token_hex(32))
                os.replace(fresh, path)
    healthcheck: { disable: true }
    volumes: ["keys:/run/mq9"]

  meta1:
    <<: *meta
    environment: { <<: *meta-environment, MQ9_META_NODE: meta1, MQ9_META_MONITOR_ALLOWED_HOSTS: meta1 }
    volumes: ["keys:/run/mq9:ro", "meta1:/var/lib/mq9"]
  meta2:
    <<: *meta
    environment: { <<: *meta-environment, MQ9_META_NODE: meta2, MQ9_META_MONITOR_ALLOWED_HOSTS: meta2 }
    volumes: ["keys:/run/mq9:ro", "meta2:/var/lib/mq9"]
  meta3:
    <<: *meta
    environment: { <<: *meta-environment, MQ9_META_NODE: meta3, MQ9_META_MONITOR_ALLOWED_HOSTS: meta3 }
    volumes: ["keys:/run/mq9:ro", "meta3:/var/lib/mq9"]

  # Brokers announce the CLIENT_ADVERTISE addresses, which are valid on this host. With MQ9_CLIENT_ADVERTISE=none, other NATS
  # libraries stay on the load balancer too. Prometheus uses the names in MONITOR_ALLOWED_HOSTS.
  broker1:
    <<: *broker
    environment:
      <<: *broker-environment
      MQ9_NODE_ID: broker1
      MQ9_MONITOR_ALLOWED_HOSTS: broker1
      MQ9_PEER_ADVERTISE: broker1:9324
      MQ9_CLIENT_ADVERTISE: ${MQ9_CLIENT_ADVERTISE:-127.0.0.1:4222}
      MQ9_SERVER_DIR: /var/lib/mq9-single/broker  # a new cluster gets the data of the profile `single`
    volumes: ["keys:/run/mq9:ro", "broker1:/var/lib/mq9", "single:/var/lib/mq9-single"]
    ports: ["127.0.0.1:4222:4222", "127.0.0.1:8222:8222"]
  broker2:
    <<: *broker
    environment:
      <<: *broker-environment
      MQ9_NODE_ID: broker2
      MQ9_MONITOR_ALLOWED_HOSTS: broker2
      MQ9_PEER_ADVERTISE: broker2:9324
      MQ9_CLIENT_ADVERTISE: ${MQ9_CLIENT_ADVERTISE:-127.0.0.1:4223}
    volumes: ["keys:/run/mq9:ro", "broker2:/var/lib/mq9"]
    ports: ["127.0.0.1:4223:4222", "127.0.0.1:8223:8222"]
  broker3:
    <<: *broker
    environment:
      <<: *broker-environment
      MQ9_NODE_ID: broker3
      MQ9_MONITOR_ALLOWED_HOSTS: broker3
      MQ9_PEER_ADVERTISE: broker3:9324
      MQ9_CLIENT_ADVERTISE: ${MQ9_CLIENT_ADVERTISE:-127.0.0.1:4224}
    volumes: ["keys:/run/mq9:ro", "broker3:/var/lib/mq9"]
    ports: ["127.0.0.1:4224:4222", "127.0.0.1:8224:8222"]

  balancer:
    image: haproxy:3.0
    profiles: *cluster-profiles
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    networks: [cluster]
    entrypoint: [haproxy, -W, -db, -f, /usr/local/etc/haproxy/haproxy.cfg]
    stop_signal: SIGTERM  # a soft stop would wait for the clients, which never leave
    healthcheck:
      <<: *health
      test: [CMD, bash, -c, "read -t 4 </dev/tcp/127.0.0.1/4222"]  # a broker greets
    volumes: ["./deploy/haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]
    ports: ["127.0.0.1:4220:4222"]

  # The model for your own services. Try it: docker compose exec agent mq9 task submit shout hello --wait
  agent:
    <<: *node
    profiles: [agent]
    command: [work, "example_agent:shout"]
    working_dir: /app
    environment:
      MQ9_URL: nats://balancer:4222
      MQ9_USER: ${MQ9_USER:-}
      MQ9_PASSWORD: ${MQ9_PASSWORD:-}
      MQ9_TOKEN: ${MQ9_TOKEN:-}
      HOME: /var/lib/mq9  # keeps the agent key, without which a new container could not read the mailbox
    depends_on:
      balancer: { condition: service_healthy }
      broker1: { condition: service_healthy }
    healthcheck:
      <<: *health
      test: [CMD, mq9, check, connection]
    volumes: ["./deploy/example_agent.py:/app/example_agent.py:ro", "agent:/var/lib/mq9"]

  single:
    <<: *node
    profiles: [single]
    command: [server]
    environment:
      MQ9_USER: ${MQ9_USER:-}
      MQ9_PASSWORD: ${MQ9_PASSWORD:-}
      MQ9_TOKEN: ${MQ9_TOKEN:-}
      MQ9_PASSWORD_ALTERNATE: ${MQ9_PASSWORD_ALTERNATE:-}
      MQ9_TOKEN_ALTERNATE: ${MQ9_TOKEN_ALTERNATE:-}
      MQ9_ALLOW_NETWORK_DISK: ${MQ9_ALLOW_NETWORK_DISK:-false}
      MQ9_OPEN: "true"
    healthcheck:
      <<: *health
      test: [CMD, mq9-healthcheck, broker]
    stop_grace_period: 60s
    volumes: ["single:/var/lib/mq9"]
    ports: ["127.0.0.1:4222:4222", "127.0.0.1:8222:8222"]

  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [prometheus]
    restart: unless-stopped
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    networks: [cluster]
    depends_on: [broker1, broker2, broker3]
    volumes:
      - ./deploy/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:9090:9090"]

networks:
  cluster: {}

volumes:
  keys: {}
  meta1: {}
  meta2: {}
  meta3: {}
  broker1: {}
  broker2: {}
  broker3: {}
  single: {}
  agent: {}
  prometheus: {}
