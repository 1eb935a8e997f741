# Two clusters, each of one server: `us` on nats://127.0.0.1:4222, and `eu` on :4223. See docs/run/federation.md.
#
#     export MQ9_TOKEN=choose-a-secret
#     docker compose -f deploy/compose-federation.yml up --detach --wait
#     mq9 mailbox create orders.in --server nats://127.0.0.1:4223
#     mq9 send orders.in@eu hello
#     mq9 fetch orders.in --server nats://127.0.0.1:4223
#
# Only `us` dials, and both can send. The link has no TLS, because it stays on this machine. The first start generates the key of
# `us`, and the access document of `eu`. Without MQ9_TOKEN, it also generates the token of the operator: /run/mq9/token.
name: mq9-federation

x-image: &image
  image: mq9:${MQ9_VERSION:-0.11.0}
  build: ..
  pull_policy: never  # builds the image only if this tag does not exist; `up --build` replaces it
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-server: &server
  <<: *image
  command: [server]
  restart: unless-stopped
  tmpfs: [/tmp]
  depends_on:
    keys: { condition: service_completed_successfully }
  healthcheck:
    test: [CMD, mq9-healthcheck, broker]
    interval: 30s
    timeout: 5s
    retries: 3
    start_period: 300s
    start_interval: 1s
  stop_grace_period: 60s

x-operator: &operator
  MQ9_TOKEN: ${MQ9_TOKEN:-}
  MQ9_TOKEN_FILE: /run/mq9/token
  MQ9_TOKEN_ALTERNATE: ${MQ9_TOKEN_ALTERNATE:-}

services:
  keys:
    <<: *image
    network_mode: none
    entrypoint: [python, -c]
    command:
      - |
        import os, pathlib, secrets
        from broker_node.access.rules.identities import new_api_key
        os.umask(0o077)
        folder = pathlib.Path("/run/mq9")
        if not (folder / "eu.access").exists():
            key, user = new_api_key("us")
            (folder / "us.key").write_text(key)
            (folder / "token").write_text(secrets.token_hex(32))
            (folder / "new").write_text(user + "\nus may send orders.>\n")
            (folder / "new").replace(folder / "eu.access")
    healthcheck: { disable: true }
    volumes: ["keys:/run/mq9"]

  us:
    <<: *server
    environment:
      <<: *operator
      MQ9_CLUSTER_NAME: us
      MQ9_PEERS: eu=nats://eu:4222
      MQ9_PEER_KEY_FILE: /run/mq9/us.key
    volumes: ["keys:/run/mq9:ro", "us:/var/lib/mq9"]
    ports: ["127.0.0.1:4222:4222", "127.0.0.1:8222:8222"]

  eu:
    <<: *server
    environment:
      <<: *operator
      MQ9_CLUSTER_NAME: eu
      MQ9_PEERS: us
      MQ9_ACCESS_FILE: /run/mq9/eu.access
    volumes: ["keys:/run/mq9", "eu:/var/lib/mq9"]
    ports: ["127.0.0.1:4223:4222", "127.0.0.1:8223:8222"]

volumes:
  keys: {}
  us: {}
  eu: {}
