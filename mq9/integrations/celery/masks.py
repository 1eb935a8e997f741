"""Keeps the secrets of URLs and options out of logs, `celery inspect` and `celery report`.

Celery hides only the password of `USER:PASSWORD@`, and not everywhere. It has no hook, so this
module wraps the functions that show settings. They change nothing for a program without an mq9 URL.
Like plugin.py, it must stay small.
"""

import re
import sys
from collections.abc import Callable, Mapping
from typing import Any, Final

MASK: Final = "**"
SECRET_OPTIONS: Final = ("token", "password", "credentials", "tls_key", "keyfile", "ssl_keyfile")

_has_scheme: Final = re.compile(r"(?i)mq9s?://").search
# hosts and namespace
_is_place: Final = re.compile(
    r"(?:(?:[\w.-]++|\[[\w:.%]+\])(?>:\d{1,5})?+,?)*(?:/[\w-]*)?"
).fullmatch
_is_public_option: Final = re.compile(
    r"(?:\w+_s|priorities|announced_servers|tls_ca|tls_cert|tls_hostname)=[\w./-]*"
).fullmatch
_split_urls: Final = re.compile(r";(?=\s*\w+://)").split
_match_user: Final = re.compile(r"(?!mq9_)[\w.-]+:(?=.)").match


def without_secrets(urls: str) -> str:
    """One URL, or several with `;`.

    Only what is certainly no secret stays, also if a password lacks its escapes.
    """
    return ";".join(map(_mask_url, _split_urls(urls)))


def _mask_url(url: str) -> str:
    scheme, _, rest = url.partition("://")
    login, _, rest = rest.rpartition("@")
    place, _, query = rest.partition("?")
    # the @ can be the end of a password, or in the middle of an option
    if "?" in login or not _is_place(place):
        return f"{scheme}://{MASK}"
    user = _match_user(login)  # a user without a password is a key
    options = "&".join(each if _is_public_option(each) else MASK for each in query.split("&"))
    return "".join(
        (
            scheme,
            "://",
            user[0] if user else "",
            login and f"{MASK}@",
            place,
            query and f"?{options}",
        )
    )


def _has_url(value: object) -> bool:
    if isinstance(value, Mapping | list | tuple):
        return any(map(_has_url, value.values() if isinstance(value, Mapping) else value))
    return isinstance(value, str) and _has_scheme(value) is not None


def _masked(value: Any) -> Any:
    """A copy of settings without secrets."""
    if isinstance(value, Mapping):
        return {
            name: MASK if name in SECRET_OPTIONS and each else _masked(each)
            for name, each in value.items()
        }
    if not _has_url(value):
        return value
    return without_secrets(value) if isinstance(value, str) else list(map(_masked, value))


def _with_masked_input(function: Callable[..., Any]) -> Callable[..., Any]:
    def show(value: Any, *arguments: Any, **options: Any) -> Any:
        if not _has_url(value):
            return function(value, *arguments, **options)
        return (
            _masked(value)
            if isinstance(value, str)
            else function(_masked(value), *arguments, **options)
        )

    return show


class _AfterImport:
    """Calls `mask_settings` at each import, until Celery is loaded. It finds no module."""

    @staticmethod
    def find_spec(*_: object) -> None:
        mask_settings()


def mask_settings() -> None:
    """Mask secrets in the output of `celery inspect conf` and `celery report`.

    A report loads no result backend, and kombu loads plugin.py before Celery is fully imported. So
    if Celery is not ready, an import hook calls this function again.
    """
    module = sys.modules.get("celery.app.utils")
    finder: Any = _AfterImport
    if hasattr(module, "bugreport"):
        # a copy, because an import reads the list now
        sys.meta_path = [each for each in sys.meta_path if each is not finder]
        for name in ("filter_hidden_settings", "sanitize_url", "maybe_sanitize_url"):
            if hasattr(module, name):  # it depends on the release of Celery
                setattr(module, name, _with_masked_input(getattr(module, name)))
    elif finder not in sys.meta_path:
        sys.meta_path.insert(0, finder)


def mask_worker_stats() -> None:
    """Mask secrets in the output of `celery inspect stats`.

    `Connection.info` stays unmasked, because kombu needs it to copy a connection.
    """
    step = getattr(sys.modules.get("celery.worker.consumer.connection"), "Connection", None)
    if step is None or step.info.__module__ == __name__:
        return
    others = step.info

    def info(self: object, consumer: Any) -> Any:
        if not consumer.connection or consumer.connection.transport.driver_type != "mq9":
            return others(self, consumer)
        return {
            "broker": _masked(
                {
                    name: each
                    for name, each in consumer.connection.info().items()
                    if name != "password"
                }
            )
        }

    step.info = info
