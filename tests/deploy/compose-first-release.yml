# docker compose up                          three meta nodes and three brokers: nats://127.0.0.1:4222, :4223, :4224
# docker compose --profile prometheus up     the same, and Prometheus on http://127.0.0.1:9090
# docker compose --profile single up         one broker without a cluster: nats://127.0.0.1:4222
#
# Everything is published on localhost alone. The cluster's secrets are MQ9_CLUSTER_TOKEN and MQ9_META_SECRET of the
# environment, or, where those are not set, made at the first start and kept in the volume `keys`. See docs/run/deploy.md.
name: mq9

x-image: &image
  image: mq9:${MQ9_VERSION:-0.1.0}
  build: .
  pull_policy: build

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
  profiles: [cluster, prometheus]

x-meta-environment: &meta-environment
  MQ9_META_MEMBERS: meta1=meta1,meta2=meta2,meta3=meta3
  MQ9_META_HOST: 0.0.0.0
  MQ9_META_RAFT_HOST: 0.0.0.0
  # Handed through from the environment of `docker compose`; empty: the file is taken.
  MQ9_META_TOKEN: ${MQ9_CLUSTER_TOKEN:-}
  MQ9_META_TOKEN_FILE: /run/mq9/cluster-token
  MQ9_META_SECRET: ${MQ9_META_SECRET:-}
  MQ9_META_SECRET_FILE: /run/mq9/meta-secret

x-meta: &meta
  <<: *member
  command: [meta]
  # All meta nodes at once, and none after another: the first ones found the cluster together.
  depends_on:
    keys: { condition: service_completed_successfully }
  healthcheck: &meta-health
    test: [CMD, mq9-healthcheck, meta]
    interval: 5s
    timeout: 5s
    retries: 6
    start_period: 60s
    start_interval: 1s
  stop_grace_period: 20s

x-broker-environment: &broker-environment
  MQ9_META: meta1:9323,meta2:9323,meta3:9323
  MQ9_PEER_HOST: 0.0.0.0
  MQ9_CLUSTER_TOKEN: ${MQ9_CLUSTER_TOKEN:-}
  MQ9_CLUSTER_TOKEN_FILE: /run/mq9/cluster-token
  MQ9_USER: ${MQ9_USER:-}
  MQ9_PASSWORD: ${MQ9_PASSWORD:-}
  MQ9_TOKEN: ${MQ9_TOKEN:-}

x-broker: &broker
  <<: *member
  command: [broker]
  depends_on:
    meta1: { condition: service_healthy }
    meta2: { condition: service_healthy }
    meta3: { condition: service_healthy }
  healthcheck: &broker-health
    <<: *meta-health
    test: [CMD, mq9-healthcheck, broker]
  # Lame duck: 10 s to move away, 30 s over which the rest are closed, and time for the last commit.
  stop_grace_period: 60s

services:
  keys:
    <<: *image
    profiles: [cluster, prometheus]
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
    environment: { <<: *meta-environment, MQ9_META_NODE: meta1 }
    volumes: ["keys:/run/mq9:ro", "meta1:/var/lib/mq9"]
  meta2:
    <<: *meta
    environment: { <<: *meta-environment, MQ9_META_NODE: meta2 }
    volumes: ["keys:/run/mq9:ro", "meta2:/var/lib/mq9"]
  meta3:
    <<: *meta
    environment: { <<: *meta-environment, MQ9_META_NODE: meta3 }
    volumes: ["keys:/run/mq9:ro", "meta3:/var/lib/mq9"]

  # Clients are told the addresses of all brokers as they are seen from outside, on this host.
  broker1:
    <<: *broker
    environment:
      <<: *broker-environment
      MQ9_NODE_ID: broker1
      MQ9_PEER_ADVERTISE: broker1:9324
      MQ9_CLIENT_ADVERTISE: 127.0.0.1:4222
    volumes: ["keys:/run/mq9:ro", "broker1:/var/lib/mq9"]
    ports: ["127.0.0.1:4222:4222", "127.0.0.1:8222:8222"]
  broker2:
    <<: *broker
    environment:
      <<: *broker-environment
      MQ9_NODE_ID: broker2
      MQ9_PEER_ADVERTISE: broker2:9324
      MQ9_CLIENT_ADVERTISE: 127.0.0.1:4223
    volumes: ["keys:/run/mq9:ro", "broker2:/var/lib/mq9"]
    ports: ["127.0.0.1:4223:4222", "127.0.0.1:8223:8222"]
  broker3:
    <<: *broker
    environment:
      <<: *broker-environment
      MQ9_NODE_ID: broker3
      MQ9_PEER_ADVERTISE: broker3:9324
      MQ9_CLIENT_ADVERTISE: 127.0.0.1:4224
    volumes: ["keys:/run/mq9:ro", "broker3:/var/lib/mq9"]
    ports: ["127.0.0.1:4224:4222", "127.0.0.1:8224:8222"]

  single:
    <<: *node
    profiles: [single]
    command: [server]
    environment:
      MQ9_USER: ${MQ9_USER:-}
      MQ9_PASSWORD: ${MQ9_PASSWORD:-}
      MQ9_TOKEN: ${MQ9_TOKEN:-}
    healthcheck: *broker-health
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
    depends_on:
      broker1: { condition: service_healthy }
      broker2: { condition: service_healthy }
      broker3: { condition: service_healthy }
    volumes: ["./deploy/prometheus.yml:/etc/prometheus/prometheus.yml:ro", "prometheus:/prometheus"]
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
  prometheus: {}
