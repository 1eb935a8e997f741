"""Takes credentials from the environment variables that the command line reads too.

Only the servers that the environment names get these credentials, so that a program which connects
elsewhere does not disclose them.
"""

from collections.abc import Mapping
from typing import Final, cast

from mq9.client.transport.connection import DEFAULT_URL, ConnectOptions
from mq9.client.transport.servers import are_among
from mq9.common.files.text_files import is_copy_of_file

_LOGIN: Final = {
    "token": "MQ9_TOKEN",
    "token_file": "MQ9_TOKEN_FILE",
    "user": "MQ9_USER",
    "password": "MQ9_PASSWORD",
    "password_file": "MQ9_PASSWORD_FILE",
    "credentials": "MQ9_CREDS",
}
VARIABLES: Final = (
    *_LOGIN.values(),
    "NATS_CREDS",
    "MQ9_TLS_CA",
    "MQ9_TLS_CERT",
    "MQ9_TLS_KEY",
    "MQ9_TENANT",
)
_TLS: Final = ("tls", "tls_ca", "tls_cert", "tls_key")


def with_environment(
    urls: list[str], options: ConnectOptions, environ: Mapping[str, str]
) -> ConnectOptions:
    """Return `options`, completed from the environment where the program has set nothing.

    An option counts as set even if it is None. So a gateway that connects for a caller without a
    token does not lend its own.
    """
    named_servers = environ.get("MQ9_URL") or environ.get("NATS_URL") or DEFAULT_URL
    if not are_among(urls, named_servers):
        return options
    is_login_in_options = any(name in options for name in (*_LOGIN, "tls_cert"))
    has_login = is_login_in_options or any("@" in url for url in urls)

    variables = {"tenant": "MQ9_TENANT"}  # the variable to read for each option
    if not has_login:
        variables |= _LOGIN
        # NATS_CREDS belongs to the servers in NATS_URL, which can differ from those in MQ9_URL.
        nats_url = environ.get("NATS_URL")
        if not environ.get("MQ9_CREDS") and (not nats_url or are_among(urls, nats_url)):
            variables["credentials"] = "NATS_CREDS"
    if not any(name in options for name in _TLS):
        variables["tls_ca"] = "MQ9_TLS_CA"
        if not has_login and environ.get("MQ9_TLS_CERT"):
            variables |= {"tls_cert": "MQ9_TLS_CERT", "tls_key": "MQ9_TLS_KEY"}

    return cast(ConnectOptions, {**_read_variables(variables, environ), **options})


def _read_variables(variables: Mapping[str, str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return the value of each option whose variable is set."""
    found = {
        name: environ[variable] for name, variable in variables.items() if environ.get(variable)
    }
    # The dialer rejects a secret together with its file. In the environment, the secret wins,
    # unless it is a copy of the file.
    for secret, file in (("token", "token_file"), ("password", "password_file")):
        if secret in found and file in found:
            del found[secret if is_copy_of_file(_LOGIN[secret], found[secret], environ) else file]
    return found
