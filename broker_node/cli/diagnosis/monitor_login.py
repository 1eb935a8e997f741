"""The login for monitoring pages, which hide their names without one if the broker has tenants."""

import base64
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlsplit

from mq9.common.config.settings import is_local
from mq9.common.files.text_files import bare_token, read_text, without_line_break

NAMES_NEED_LOGIN: Final = (
    "with tenants, names need MQ9_TOKEN, or MQ9_USER and MQ9_PASSWORD, of a user who may manage "
    "$mailboxes.>, and a --monitor on this machine or with https"
)


def authorization(url: str, environ: Mapping[str, str]) -> str:
    """Return the header Authorization for the credentials in the environment, or "".

    The monitoring port has no TLS, even if the port for clients has. So the credentials never cross
    a network to it, except to a proxy with TLS. Raises an Mq9Error if a file cannot be read.
    """
    parts = urlsplit(url)
    if parts.scheme != "https" and not is_local(parts.hostname or ""):
        return ""
    if token := bare_token(_secret("MQ9_TOKEN", environ)):
        return f"Bearer {token}"
    if user := environ.get("MQ9_USER"):
        login = f"{user}:{without_line_break(_secret('MQ9_PASSWORD', environ))}"
        return f"Basic {base64.b64encode(login.encode()).decode()}"
    return ""


def _secret(variable: str, environ: Mapping[str, str]) -> str:
    """A value overrules its file, as for other commands."""
    path = environ.get(f"{variable}_FILE")
    return environ.get(variable) or (read_text(path) if path else "")
