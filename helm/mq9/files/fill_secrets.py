"""Gives random values to the keys that Secrets lack, and changes no other key. A Job of the chart runs this program.

Without access to Kubernetes, the chart cannot read the values that a release has. So it renders the Secrets without them.
"""

import argparse
import base64
import json
import os
import secrets
import ssl
import string
import sys
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, Final

# as in the values that the chart generates
CHARACTERS: Final = string.ascii_letters + string.digits
LENGTH: Final = 40
TIMEOUT_S: Final = 30


def request(account: Path, method: str, path: str, body: object = None) -> Any:
    """The reply of the Kubernetes API. Exits if it is an error; the Job then tries again."""
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    tls = ssl.create_default_context(cafile=account / "ca.crt")
    token = (account / "token").read_text().strip()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"}
    with closing(HTTPSConnection(host, port, timeout=TIMEOUT_S, context=tls)) as connection:
        try:
            connection.request(method, path, json.dumps(body) if body else None, headers)
            reply = connection.getresponse()
        except OSError as failure:
            remedy = "Let this pod reach it, or name Secrets of your own in auth.existingSecret and cluster.existingSecret"
            sys.exit(f"the Kubernetes API does not reply: {failure}. {remedy}")
        if reply.status != HTTPStatus.OK:
            sys.exit(f"{method} {path}: {reply.status} {reply.reason}")
        return json.load(reply)


def new_value() -> str:
    """A secret in Base64."""
    return base64.b64encode(
        "".join(secrets.choice(CHARACTERS) for _ in range(LENGTH)).encode()
    ).decode()


def main() -> None:
    """Exit with 0 if all keys have a value."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("namespace")
    parser.add_argument(
        "keys", type=json.loads, help="JSON: the list of keys, by the name of the Secret"
    )
    parser.add_argument(
        "--account", type=Path, default=Path("/var/run/secrets/kubernetes.io/serviceaccount")
    )
    options = parser.parse_args()
    for name, keys in options.keys.items():
        path = f"/api/v1/namespaces/{options.namespace}/secrets/{name}"
        secret = request(options.account, "GET", path)
        missing = [key for key in keys if not secret.get("data", {}).get(key)]
        if missing:
            # With the version, the API refuses the change if another pod has been faster.
            version = {"resourceVersion": secret["metadata"]["resourceVersion"]}
            request(
                options.account,
                "PATCH",
                path,
                {"metadata": version, "data": {key: new_value() for key in missing}},
            )
        sys.stdout.write(f"{name}: generated {', '.join(missing) or 'nothing'}\n")


if __name__ == "__main__":
    main()
