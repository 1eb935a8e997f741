"""Topics below `$mq9/`: which mailbox they name, and publications to them.

    topic                        as a publication     as a filter
    $mq9/ADDRESS                 a SEND               all messages
    $mq9/ADDRESS/urgent          with this priority   only this priority
    $mq9/ADDRESS/+ or /#                              all, with the priority as their last level
    $mq9/ADDRESS/new, /new/...                        the same three, from the SUBSCRIBE on
    $share/GROUP/$mq9/...                             as a member of the consumer group GROUP

feeds.py serves the subscriptions.

`/new` is a topic level because MQTT 3.1.1 has no subscription options.
"""

import logging
from collections.abc import Iterable
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Final, NamedTuple

from broker_node.core import ALL_TIERS, Done, Need, Port, Result, Sent
from broker_node.protocols.mqtt.pacing import longer
from broker_node.protocols.mqtt.wire.packets import MqttError
from broker_node.protocols.mqtt.wire.topics import MAILBOX_PREFIX, split_share, to_topic
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import GROUP_NAME_BYTES_MAX
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Publish as Message
from mq9.protocol.address import check_public_address, check_token
from mq9.protocol.priority import NAMES, WORDS, tier_of

if TYPE_CHECKING:
    from broker_node.core import Broker

log = logging.getLogger("mq9.mqtt")

# addresses that a connection remembers
_FOUND_MAX: Final = internal_bound("mqtt.mailbox_topics.found", 256)
_RETRY_S: Final = 5.0
_ATTEMPTS: Final = 16  # to remove a group whose mailbox has no leader


class MailboxFilter(NamedTuple):
    """What a subscription below `$mq9/` asks for."""

    address: bytes  # with its owner token, if the client has written one
    share: str = ""  # the consumer group that the client has named
    tiers: int = ALL_TIERS  # bit n: include tier n
    topic: str = ""  # of its messages
    shows_priority: bool = False  # the priority follows the topic
    is_only_new: bool = False

    def topic_of(self, tier: int) -> str:
        """Return the topic of a message.

        It must match the filter, because clients select the handler of a message by its topic.
        """
        return f"{self.topic}/{NAMES[tier]}" if self.shows_priority else self.topic


def is_mailbox_topic(pattern: str) -> bool:
    """Whether a topic or a filter is below `$mq9/`. It may be wrong in other ways."""
    if pattern.startswith("$share/"):
        pattern = pattern.split("/", 2)[-1]
    return pattern.startswith(MAILBOX_PREFIX)


def without_token(pattern: str) -> str:
    """Return a valid topic or filter without the owner token of its mailbox."""
    _, topic = split_share(pattern)
    if not topic.startswith(MAILBOX_PREFIX):
        return pattern
    address, slash, rest = topic.removeprefix(MAILBOX_PREFIX).partition("/")
    share_prefix = pattern.removesuffix(topic)
    public, _, _ = address.partition("~")
    return share_prefix + MAILBOX_PREFIX + public + slash + rest


def read_filter(pattern: str) -> MailboxFilter:
    """Parse a filter below `$mq9/`. Raises INVALID_ADDRESS."""
    try:
        share, topic = split_share(pattern)
    except MqttError as failure:
        raise error("INVALID_ADDRESS", reason=str(failure)) from None
    if len(share.encode()) > GROUP_NAME_BYTES_MAX:
        raise error(
            "INVALID_ADDRESS",
            reason=f"the name of the group is longer than {GROUP_NAME_BYTES_MAX} bytes",
        )
    levels = topic.split("/")  # `$mq9`, the address, and the optional levels
    is_only_new = levels[2:3] == ["new"]
    if is_only_new:
        del levels[2]
    shows_priority = levels[2:] in (["+"], ["#"])
    if shows_priority:
        del levels[2]
        topic, _, _ = topic.rpartition("/")
    address, priority = _read_topic("/".join(levels))
    tiers = 1 << tier_of(priority) if priority else ALL_TIERS
    return MailboxFilter(address, share, tiers, topic, shows_priority, is_only_new)


def _read_topic(topic: str) -> tuple[bytes, bytes]:
    """Return the address and the priority, which can be empty. Raises INVALID_ADDRESS."""
    address, slash, priority = topic.removeprefix(MAILBOX_PREFIX).encode().partition(b"/")
    public, tilde, token = address.partition(b"~")
    if b"+" in public or b"#" in public:
        raise error(
            "INVALID_ADDRESS", reason="a topic below $mq9/ names one mailbox, without wildcards"
        )
    if check_public_address(public).startswith(b"$"):
        raise error("INVALID_ADDRESS", reason="addresses that begin with $ belong to the broker")
    if tilde:
        check_token(token)
    if slash and priority not in WORDS:
        reason = (
            f"only a priority can follow the address ({', '.join(NAMES)}); "
            "the parts of an address have dots between them"
        )
        raise error("INVALID_ADDRESS", reason=reason)
    return address, priority


def second_address(broker: Broker, address: bytes, tenant: str) -> bytes:
    """Return the address to try for a tenant if no mailbox has this full address; or empty.

    A program that writes `shop.orders` in all protocols has created `shop.shop.orders`: see
    docs/design/access.md#tenants.
    """
    names = broker.access.names_of(tenant)
    prefix = names.prefix.encode()
    return prefix + address if names.is_exact and address.startswith(prefix) else b""


def tenant_of(port: Port) -> str:
    """Return the tenant of the port's user; empty if there is none."""
    return port.access.tenant if port.access is not None else ""


def is_missing(result: object) -> bool:
    """Whether a request has found no mailbox."""
    return isinstance(result, Mq9Error) and result.code == "MAILBOX_NOT_FOUND"


# --- Publications ---------------------------------------------------------------------------------


def need_to_send(topic: str) -> Need:
    """Return the right that a publication to a mailbox needs. Raises INVALID_ADDRESS.

    Any owner token counts here, because the SEND verifies it.
    """
    address, _, token = _read_topic(topic)[0].partition(b"~")
    return Need("send", address, is_owner=bool(token))


def need_of_reply(subject: bytes) -> Need | None:
    """Return the right to name a mailbox as a reply subject, or None if it names no mailbox.

    The answer of an MQTT client to such a subject is a SEND.
    """
    try:
        return need_to_send(to_topic(subject) or "")._replace(is_unconditional=True)
    except Mq9Error:
        return None


class MailboxSender:
    """Stores the publications of one client to mailboxes."""

    __slots__ = ("_broker", "_found", "_port")

    def __init__(self, broker: Broker, port: Port) -> None:
        self._broker = broker
        self._port = port
        # The addresses that need no `second_address`. An empty dict is smaller than an empty set.
        self._found: dict[bytes, None] = {}

    def send(self, sends: list[tuple[str, Message, Done]]) -> None:
        """Store consecutive publications, each with its topic. Results come in any order."""
        # Messages go together if they have one topic, and all or none have a reply subject.
        for (topic, _), same in groupby(sends, lambda send: (send[0], bool(send[1].reply))):
            self._send(topic, same)

    def _send(self, topic: str, sends: Iterable[tuple[str, Message, Done]]) -> None:
        try:
            address, priority = _read_topic(topic)
        except Mq9Error as failure:
            for _, _, done in sends:
                done(failure)
            return
        messages = [
            (_with_priority(each, priority) if priority else each, partial(_on_sent, done))
            for _, each, done in sends
        ]
        second = b""
        if address not in self._found:
            second = second_address(self._broker, address, tenant_of(self._port))
        if not second:
            self._port.send(address, messages)
            return
        # The messages go singly, because a burst gets no results after the end of the connection.
        for message, on_sent in messages:
            self._port.send(
                address, [(message, partial(self._on_tried, address, second, message, on_sent))]
            )

    def _on_tried(
        self,
        address: bytes,
        second: bytes,
        message: Message,
        done: Result[Sent],
        result: Sent | Mq9Error,
    ) -> None:
        """Send a message to the second address if the first has no mailbox."""
        if is_missing(result):
            self._port.send(second, [(message, done)])
            return
        if isinstance(result, Sent):
            if len(self._found) >= _FOUND_MAX:
                self._found.clear()
            self._found[address] = None
        done(result)


def _on_sent(done: Done, result: Sent | Mq9Error) -> None:
    done(None if isinstance(result, Sent) else result)


def _with_priority(message: Message, priority: bytes) -> Message:
    """Return the message with the priority of its topic.

    This priority overrides a user property, because it is the first header.
    """
    header = message.header.replace(b"\r\n", b"\r\nmq9-priority: %b\r\n" % priority, 1)
    return Message(message.subject, message.reply, header, message.payload)


# --- Groups ---------------------------------------------------------------------------------------


def remove_groups(broker: Broker, session_address: bytes, patterns: Iterable[str]) -> None:
    """Remove the consumer groups of filters that a session has ended. Shared groups stay."""
    addresses = set()
    for pattern in filter(is_mailbox_topic, patterns):
        try:
            wanted = read_filter(pattern)
        except Mq9Error:
            continue  # such a filter has no group
        if not wanted.share:
            addresses.add(wanted.address)
    for address in addresses:
        second = second_address(broker, address, broker.access.tenant_at(address.decode()))
        _remove_group(
            broker, [address, second] if second else [address], session_address.decode(), _ATTEMPTS
        )


def _remove_group(
    broker: Broker, addresses: list[bytes], group: str, attempts: int, pause_s: float = _RETRY_S
) -> None:
    """Remove a consumer group from the first of these mailboxes that exists."""

    def on_done(failure: Mq9Error | None) -> None:
        if is_missing(failure) and len(addresses) > 1:
            _remove_group(broker, addresses[1:], group, attempts)
            return
        if failure is None or not failure.retryable:
            return
        if attempts > 1:
            next_pause_s = longer(pause_s, _RETRY_S)
            again = partial(_remove_group, broker, addresses, group, attempts - 1, next_pause_s)
            broker.hooks.call_later(pause_s, again)
        else:
            log.warning(
                "the consumer group %s of an ended session stays in a mailbox: %s",
                group,
                failure.code,
            )

    Port(broker, "mqtt").reader(addresses[0], group, is_own=True).remove_group(on_done)
