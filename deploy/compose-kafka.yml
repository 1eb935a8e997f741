# docker compose -f docker-compose.yml -f deploy/compose-kafka.yml up
#
# The brokers also accept Kafka clients: 127.0.0.1:9092, :9093 and :9094. This also works with `--profile single`.
# For clients on other machines, set credentials, and remove 127.0.0.1 from the ports. See docs/connect/kafka.md.
# Clients must be able to reach MQ9_KAFKA_ADVERTISE. For clients in containers, set it to broker1:9092, and so on.
x-environment: &environment
  MQ9_KAFKA_HOST: 0.0.0.0
  MQ9_KAFKA_PORT: "9092"

services:
  broker1: { environment: { <<: *environment, MQ9_KAFKA_ADVERTISE: "127.0.0.1:9092" }, ports: ["127.0.0.1:9092:9092"] }
  broker2: { environment: { <<: *environment, MQ9_KAFKA_ADVERTISE: "127.0.0.1:9093" }, ports: ["127.0.0.1:9093:9092"] }
  broker3: { environment: { <<: *environment, MQ9_KAFKA_ADVERTISE: "127.0.0.1:9094" }, ports: ["127.0.0.1:9094:9092"] }
  single: { environment: { <<: *environment, MQ9_KAFKA_ADVERTISE: "127.0.0.1:9092" }, ports: ["127.0.0.1:9092:9092"] }
