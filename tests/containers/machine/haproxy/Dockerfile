# A stand-in for the image of the service `balancer`: the HAProxy of Debian, without root.
FROM python:3.14-slim-bookworm
RUN apt-get update && apt-get install --yes --no-install-recommends haproxy
USER haproxy
STOPSIGNAL SIGUSR1
