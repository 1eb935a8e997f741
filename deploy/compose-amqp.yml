# docker compose -f docker-compose.yml -f deploy/compose-amqp.yml up
#
# The brokers also accept AMQP clients: amqp://127.0.0.1:5672, :5673 and :5674. This also works with `--profile single`.
# For clients on other machines, set credentials, and remove 127.0.0.1 from the ports. See docs/connect/amqp.md.
x-environment: &environment
  MQ9_AMQP_HOST: 0.0.0.0
  MQ9_AMQP_PORT: "5672"

services:
  broker1: { environment: *environment, ports: ["127.0.0.1:5672:5672"] }
  broker2: { environment: *environment, ports: ["127.0.0.1:5673:5672"] }
  broker3: { environment: *environment, ports: ["127.0.0.1:5674:5672"] }
  single: { environment: *environment, ports: ["127.0.0.1:5672:5672"] }
