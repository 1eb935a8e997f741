#!/bin/bash
# In the test machine: start Docker, and import the stand-in of the base image. It contains the certificate authorities of this
# machine, so never publish an image that is built on it.
#
#   docker.sh URL [PYTHON_VERSION]    Docker also listens on the socket URL, for clients outside of the test machine
set -euo pipefail
url=$1
version=${2:-3.14}
! docker info >/dev/null 2>&1 || exit 0
mkdir -p /etc/docker
echo '{ "mtu": 1400, "features": { "containerd-snapshotter": false } }' >/etc/docker/daemon.json
setsid dockerd --host unix:///var/run/docker.sock --host "$url" </dev/null >/var/log/dockerd.log 2>&1 &
for _ in $(seq 60); do docker info >/dev/null 2>&1 && break; sleep 1; done

# The variables let pip and the client of Hugging Face use the certificate authorities of this machine.
authorities=/etc/ssl/certs/ca-certificates.crt
docker image inspect "python:$version-slim-bookworm" >/dev/null 2>&1 || docker import \
    --change 'ENV PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin' \
    --change "ENV PIP_CERT=$authorities SSL_CERT_FILE=$authorities" \
    --change 'ENV HF_HUB_DISABLE_XET=1 HF_HUB_DOWNLOAD_TIMEOUT=300 HF_HUB_ETAG_TIMEOUT=300 PIP_DEFAULT_TIMEOUT=180' \
    --change 'CMD ["python3"]' /images/python.tar "python:$version-slim-bookworm"
