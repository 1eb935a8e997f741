# docker compose -f docker-compose.yml -f deploy/compose-meta5.yml up -d
# docker compose exec broker1 mq9-entrypoint cluster meta add meta4=meta4 meta5=meta5
#
# Two more meta nodes, so that the cluster survives the loss of two. They are healthy once the
# second command has added them. To go back, run this before you stop them and delete their volumes:
#
# docker compose exec broker1 mq9-entrypoint cluster meta remove meta4 meta5
x-environment: &environment
  MQ9_META_JOIN: "true"
  MQ9_META_ALLOW_NETWORK_DISK: ${MQ9_ALLOW_NETWORK_DISK:-false}
  MQ9_META_HOST: 0.0.0.0
  MQ9_META_RAFT_HOST: 0.0.0.0
  MQ9_META_TOKEN: ${MQ9_CLUSTER_TOKEN:-}
  MQ9_META_TOKEN_FILE: /run/mq9/cluster-token
  MQ9_META_SECRET: ${MQ9_META_SECRET:-}
  MQ9_META_SECRET_FILE: /run/mq9/meta-secret
  MQ9_META_TOKEN_ALTERNATE: ${MQ9_CLUSTER_TOKEN_ALTERNATE:-}
  MQ9_META_SECRET_ALTERNATE: ${MQ9_META_SECRET_ALTERNATE:-}
  MQ9_META_REBUILD_AFTER_S: ${MQ9_META_REBUILD_AFTER_S:--1}

x-meta: &meta
  image: mq9:${MQ9_VERSION:-0.11.0}
  pull_policy: never
  profiles: [cluster, agent, prometheus]
  command: [meta]
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  networks: [cluster]
  depends_on:
    keys: { condition: service_completed_successfully }
  healthcheck:
    test: [CMD, mq9-healthcheck, meta, --in-sync]
    interval: 30s
    timeout: 5s
    retries: 3
    start_period: 300s
    start_interval: 1s
  stop_grace_period: 20s

services:
  meta4:
    <<: *meta
    environment: { <<: *environment, MQ9_META_NODE: meta4, MQ9_META_MONITOR_ALLOWED_HOSTS: meta4 }
    volumes: ["keys:/run/mq9:ro", "meta4:/var/lib/mq9"]
  meta5:
    <<: *meta
    environment: { <<: *environment, MQ9_META_NODE: meta5, MQ9_META_MONITOR_ALLOWED_HOSTS: meta5 }
    volumes: ["keys:/run/mq9:ro", "meta5:/var/lib/mq9"]

volumes:
  meta4: {}
  meta5: {}
