# docker compose -f docker-compose.yml -f deploy/compose-mqtt.yml up
#
# The brokers also accept MQTT clients: mqtt://127.0.0.1:1883, :1884 and :1885. This also works with `--profile single`.
# For devices on other machines, set credentials, and remove 127.0.0.1 from the ports. See docs/connect/mqtt.md.
x-environment: &environment
  MQ9_MQTT_HOST: 0.0.0.0
  MQ9_MQTT_PORT: "1883"

services:
  broker1: { environment: *environment, ports: ["127.0.0.1:1883:1883"] }
  broker2: { environment: *environment, ports: ["127.0.0.1:1884:1883"] }
  broker3: { environment: *environment, ports: ["127.0.0.1:1885:1883"] }
  single: { environment: *environment, ports: ["127.0.0.1:1883:1883"] }
