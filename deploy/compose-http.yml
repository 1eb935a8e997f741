# docker compose -f docker-compose.yml -f deploy/compose-http.yml up
#
# The brokers also accept HTTP clients: http://127.0.0.1:8080, :8081 and :8082. This also works with `--profile single`.
# For clients on other machines, set credentials, and remove 127.0.0.1 from the ports. See docs/connect/http.md.
x-environment: &environment
  MQ9_HTTP_HOST: 0.0.0.0
  MQ9_HTTP_PORT: "8080"
  MQ9_HTTP_ALLOWED_HOSTS: balancer,broker1,broker2,broker3,single

services:
  broker1: { environment: *environment, ports: ["127.0.0.1:8080:8080"] }
  broker2: { environment: *environment, ports: ["127.0.0.1:8081:8080"] }
  broker3: { environment: *environment, ports: ["127.0.0.1:8082:8080"] }
  single: { environment: *environment, ports: ["127.0.0.1:8080:8080"] }
