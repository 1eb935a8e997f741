# docker compose -f docker-compose.yml -f deploy/compose-certificates.yml up
#
# Brokers and meta nodes encrypt the traffic between them, and authenticate each other with a certificate. The directory
# `certificates` contains tls.crt, tls.key and ca.crt, which user 10001 can read. See docs/run/deploy.md.
x-meta: &meta
  environment:
    MQ9_META_TLS_CERT: /run/tls/tls.crt
    MQ9_META_TLS_KEY: /run/tls/tls.key
    MQ9_META_TLS_CA: /run/tls/ca.crt
  volumes: ["./certificates:/run/tls:ro"]

x-broker: &broker
  environment:
    MQ9_CLUSTER_TLS_CERT: /run/tls/tls.crt
    MQ9_CLUSTER_TLS_KEY: /run/tls/tls.key
    MQ9_CLUSTER_TLS_CA: /run/tls/ca.crt
  volumes: ["./certificates:/run/tls:ro"]

services:
  meta1: *meta
  meta2: *meta
  meta3: *meta
  broker1: *broker
  broker2: *broker
  broker3: *broker
