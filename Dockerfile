# One image for all roles: `docker run mq9 server`, `mq9 meta`, `mq9 broker`. Environment variables contain
# the settings (docs/reference/settings.md, docs/reference/containers.md). A secret can also be in a file: a variable
# with the suffix _FILE contains its path.
ARG PYTHON=3.14

FROM python:${PYTHON}-slim-bookworm AS build
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore
RUN python -m venv /opt/mq9
WORKDIR /src
# For hnswlib and broker_node/base/_loops.c. The final image has no compiler.
# hadolint ignore=DL3008
RUN apt-get update && apt-get install --yes --no-install-recommends g++ libc6-dev && rm -rf /var/lib/apt/lists/*
# The dependencies are in a separate layer, so that a change of mq9 does not install them again. The lock file
# contains their versions and hashes; `make lock` updates it. By default, hnswlib would need the CPU of the build machine.
COPY deploy/docker/requirements.lock ./
RUN HNSWLIB_NO_NATIVE=1 /opt/mq9/bin/pip install --require-hashes --only-binary :all: --no-binary pysyncobj,hnswlib -r requirements.lock
# The embedding models are in a separate layer, because they change rarely, and the multilingual one downloads 0.5 GB.
COPY broker_node/registry/hub.py broker_node/registry/unigram.py broker_node/registry/
COPY models/ models/
RUN HF_HUB_CACHE=/opt/mq9/models /opt/mq9/bin/python -m broker_node.registry.hub \
    && /opt/mq9/bin/pip install --no-deps ./models
COPY pyproject.toml README.md LICENSE ./
COPY mq9 mq9
COPY broker_node broker_node
COPY meta_service meta_service
RUN /opt/mq9/bin/pip install --no-deps . \
    && /opt/mq9/bin/pip uninstall --yes pip

FROM python:${PYTHON}-slim-bookworm
LABEL org.opencontainers.image.title="mq9" \
      org.opencontainers.image.description="A message broker for AI agents, with durable mailboxes and an agent registry, for any NATS client." \
      org.opencontainers.image.version="0.11.0" \
      org.opencontainers.image.licenses="Apache-2.0"
# A new named volume gets the owner and the mode of the directory that it covers. As in /tmp, every user can create files
# there, so that `--user` works. mq9 creates its directories and secrets only for their owner.
RUN groupadd --system --gid 10001 mq9 \
    && useradd --system --uid 10001 --gid mq9 --no-create-home --home-dir /tmp --shell /usr/sbin/nologin mq9 \
    && install --directory --owner mq9 --group mq9 --mode 1777 /data /var/lib/mq9 /var/lib/mq9-single /run/mq9
COPY --from=build /opt/mq9 /opt/mq9
COPY deploy/docker/entrypoint /usr/local/bin/mq9-entrypoint
COPY deploy/docker/healthcheck /usr/local/bin/mq9-healthcheck
# Other hosts cannot reach the localhost of a container. Therefore mq9 listens on all addresses, and the
# published ports determine which clients can connect. Without credentials and MQ9_OPEN, `server` generates a token.
# The entry point prefers a mounted /data to the data directories below. By their `/./`, it sees that the user has not set them.
ENV PATH=/opt/mq9/bin:$PATH \
    HOME=/tmp \
    HF_HUB_CACHE=/opt/mq9/models \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    MQ9_HOST=0.0.0.0 \
    MQ9_MONITOR_HOST=0.0.0.0 \
    MQ9_METRICS_PORT=9090 \
    MQ9_DATA_DIR=/var/lib/mq9/./broker \
    MQ9_META_DATA_DIR=/var/lib/mq9/./meta \
    MQ9_META_MONITOR_HOST=0.0.0.0
USER 10001:10001
WORKDIR /var/lib/mq9
# /data is not declared here, because then it would always be mounted.
VOLUME /var/lib/mq9
# Broker: 4222 clients, 8222 monitoring, 9090 only metrics, 9324 other brokers.
# Meta node: 9323 brokers, 9423 other meta nodes, 8322 monitoring.
EXPOSE 4222 8222 9090 9324 9323 9423 8322
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=15s --timeout=5s --start-period=60s --retries=3 CMD ["mq9-healthcheck"]
ENTRYPOINT ["mq9-entrypoint"]
CMD ["server"]
