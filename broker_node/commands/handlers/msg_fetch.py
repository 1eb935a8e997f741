"""MSG.FETCH.{address}: get the next messages for a consumer group, or read without a group."""

from functools import partial

from broker_node.base.callbacks import ignore_result
from broker_node.commands.feeds import FEED_FETCH, fetch_for_feed, log_lease
from broker_node.commands.handlers.msg_ack import lease_ms
from broker_node.commands.message_lists import MessageList
from broker_node.commands.request import Request
from broker_node.commands.windows import end_window, open_window
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.postponed_windows import PostponedFetch
from broker_node.mailbox.reading.reader import may_be_cut
from broker_node.mailbox.reading.repeated_fetches import request_key
from broker_node.mailbox.state.delivery import NO_RELEASE, Claim, WorkerVersion
from broker_node.mailbox.state.fetch_request import (
    EARLIEST,
    FROM_ID,
    FROM_TIME,
    LATEST,
    FetchParams,
)
from broker_node.mailbox.tasks.step_log import JOURNAL_FORMAT
from broker_node.partitions.partition import Partition
from broker_node.registry.clients import DISCONNECTED
from mq9.common.base.clock import stored_ms
from mq9.common.config import limits
from mq9.errors import Mq9Error, error
from mq9.protocol.message import Fetched, shifted
from mq9.protocol.replies import fetch_encoding, messages_reply, success
from mq9.protocol.requests import (
    FetchConfig,
    FetchRequest,
    GroupFilter,
    bounded,
    decode,
    fetch_decoder,
    format_fence,
    milliseconds_since,
    none_if_unset,
    tag_list,
)

_NO_CONFIG = FetchConfig()
# A wait of at least this length ends a little early, because clients give up after the same time.
_LONG_WAIT_MS = 1000


def handle(request: Request) -> None:
    """Reply with messages, at once or when some arrive.

    Reply: `{error, messages}`. With `config.stream`, each message is a reply of its own, and the
    status 204 follows. windows.py explains `config.window`, and feeds.py the FETCH of a `Port`.
    """
    if request.subject.startswith(FEED_FETCH):
        fetch_for_feed(request)
        return
    body = decode(fetch_decoder, request.payload)
    partition = request.partition
    postponed = partition.fetcher.postponed
    if not postponed.admit(request.argument, may_wait=_may_wait(request, body)):
        run = partial(request.broker.process, request)
        postponed.add(PostponedFetch(request.argument, request.client.id, run, request.fail))
        return
    mailbox = request.mailbox()
    params = _params(partition, request, body, mailbox)
    if request.event is not None:
        request.event.group = params.group
    if not params.group and params.wait_ms:
        mailbox.waiters.watcher = request.client.presence
    config = body.config
    if config is not None and config.window is not None:
        _open_or_end_window(request, mailbox, params, config)
    else:
        _fetch_once(request, mailbox, params, body)


def _fetch_once(
    request: Request, mailbox: Mailbox, params: FetchParams, body: FetchRequest
) -> None:
    """Process a FETCH without a window."""
    partition, config = request.partition, body.config
    encoding = fetch_encoding(body, partition.settings.encoding)
    is_stream = config is not None and bool(config.stream)
    fence = format_fence(params.fence)
    # A client that renews a lease must know its length. The reply omits the length, as 0, if the
    # client has chosen it.
    is_lease_unknown = fence and config is not None and config.ack_wait_ms is None
    shown_lease_ms = params.lease_ms if is_lease_unknown else 0
    listed = None
    if not (params.group or is_stream):
        listed = MessageList(partition.clock, encoding)
        params = params._replace(prepare_reply=listed.encode)

    def on_fetched(failure: Mq9Error | None, messages: list[Fetched]) -> None:
        if failure is None and request.event is not None:
            request.event.set_messages(messages)
        last_id = _complete_until(messages, params) if params.tags else 0
        if failure is not None:
            request.fail(failure)
            return
        if messages and listed is not None:
            more = {"last_msg_id": last_id} if last_id else {}
            request.respond(success(messages=listed.parts, **more))
            return
        messages = shifted(messages, partition.clock.shift_ms)
        if is_stream:
            _stream(request, messages, fence, shown_lease_ms, last_id)
        else:
            request.respond(messages_reply(messages, encoding, fence, shown_lease_ms, last_id))

    partition.fetcher.fetch(mailbox, params, on_fetched)


def _complete_until(messages: list[Fetched], params: FetchParams) -> int:
    """Return the id up to which a reply without a group has every matching message, or 0.

    With tags, the reader cannot conclude this from consecutive ids.
    """
    if params.group or may_be_cut(messages, params.limit):
        return 0
    return max((each.msg_id for each in messages), default=0)


def _may_wait(request: Request, body: FetchRequest) -> bool:
    """Return whether a FETCH opens a window that gets the same messages if it opens later."""
    if body.config is None or not body.config.window:
        return False
    if request.size > limits.POSTPONED_WINDOW_BYTES_MAX:
        return False
    return not body.force_deliver and _start_position(body)[0] == EARLIEST


def _open_or_end_window(
    request: Request, mailbox: Mailbox, params: FetchParams, config: FetchConfig
) -> None:
    """Open a window, unless its size is 0, or the mailbox has another lease than it expects."""
    size = bounded("window", config.window, 0, 0, limits.FETCH_MESSAGES_MAX)
    has_mailbox_lease = config.mailbox_ack_wait is True
    is_outdated = has_mailbox_lease and params.lease_ms != lease_ms(request, mailbox, None)
    if size and not is_outdated:
        open_window(request, mailbox, params, size, has_mailbox_lease=has_mailbox_lease)
    else:
        end_window(request, mailbox)


def _check_fence(config: FetchConfig, group: str) -> None:
    """Raise an error unless the options for fencing tokens fit together."""
    if config.fence and not group:
        raise error(
            "INVALID_REQUEST", reason="fence needs group_name, because only a group leases messages"
        )
    if config.lasting and (not config.fence or config.window):
        raise error("INVALID_REQUEST", reason="lasting needs fence, and no window")


def _params(
    partition: Partition, request: Request, body: FetchRequest, mailbox: Mailbox
) -> FetchParams:
    """Validate the body of a FETCH, and return it as parameters for the fetcher."""
    config = body.config or _NO_CONFIG
    group = body.group_name or ""
    if len(group.encode()) > limits.GROUP_NAME_BYTES_MAX:
        raise error(
            "INVALID_REQUEST",
            reason=f"group_name is longer than {limits.GROUP_NAME_BYTES_MAX} bytes",
        )
    deliver, start = _start_position(body)
    if deliver == FROM_TIME:
        start = stored_ms(partition.clock, start)
    wait_ms = bounded(
        "max_wait_ms",
        none_if_unset(config.max_wait_ms),
        limits.FETCH_WAIT_MS_DEFAULT,
        0,
        limits.FETCH_WAIT_MS_MAX,
    )
    if wait_ms >= _LONG_WAIT_MS:
        wait_ms -= limits.FETCH_EARLY_REPLY_MS
    _check_fence(config, group)
    needs_request_key = config.fence or config.window or mailbox.definition.key_limit
    return FetchParams(
        owner=request.client.id,
        group=group,
        limit=bounded(
            "num_msgs",
            none_if_unset(config.num_msgs),
            limits.FETCH_MESSAGES_DEFAULT,
            1,
            limits.FETCH_MESSAGES_MAX,
        ),
        wait_ms=wait_ms,
        deliver=deliver,
        start=start,
        restart_group=body.force_deliver is True,
        tags=_tags(body),
        has_fixed_tags=isinstance(body.tags, GroupFilter),
        lease_ms=lease_ms(request, mailbox, config.ack_wait_ms),
        keep_leases=config.hold is True,
        request=request_key(request.reply_to) if needs_request_key else b"",
        fence=partition.next_fence() if config.fence else 0,
        account=request.account.name,
        reply_to=request.reply_to,
        on_leased=partial(log_lease, request) if request.event is not None else ignore_result,
        presence=request.client.presence if group else DISCONNECTED,
        worker=(config.worker or "")[: limits.WORKER_NAME_CHARS_MAX],
        is_lasting=config.lasting is True,
        release=_release(config),
        claim=_claim(body, mailbox),
    )


def _claim(body: FetchRequest, mailbox: Mailbox) -> Claim:
    """Return what the request says about the tasks of the mailbox."""
    config = body.config or _NO_CONFIG
    if config.reader:
        return Claim.READER
    if config.agent:
        return Claim.AGENT
    if not (config.worker or config.version or config.journal):
        return Claim.NONE
    if config.agent is False and mailbox.definition.agent:
        return Claim.GUEST
    return Claim.FILTER if body.tags else Claim.WORKER


def _tags(body: FetchRequest) -> tuple[bytes, ...]:
    """Return the tags of the request, or those that it fixes for its group."""
    if not isinstance(body.tags, GroupFilter):
        return tag_list(body.tags)
    tags = tag_list(body.tags.fixed)
    if not (tags and body.group_name):
        raise error("INVALID_REQUEST", reason="fixed tags need group_name and at least one tag")
    if max(map(len, tags)) > limits.TAG_BYTES_MAX:
        raise error("INVALID_REQUEST", reason=f"a tag is longer than {limits.TAG_BYTES_MAX} bytes")
    return tags


def _release(config: FetchConfig) -> WorkerVersion:
    """Return the version of the worker, and the journal format that it reads."""
    if config.reader or (config.journal is None and config.version is None):
        return NO_RELEASE
    version = config.version or ""
    if len(version) > limits.WORKER_NAME_CHARS_MAX:
        raise error(
            "INVALID_REQUEST",
            reason=f"version is longer than {limits.WORKER_NAME_CHARS_MAX} characters",
        )
    return WorkerVersion(version, bounded("journal", config.journal, 0, 0, JOURNAL_FORMAT))


def _start_position(body: FetchRequest) -> tuple[str, int]:
    """Return where a new group, or a reader without a group, starts.

    The result is the policy (`deliver`), and the id or the time that it needs, or else 0.

    By default, a group starts with the oldest message, so that it misses nothing that waited for
    it. A reader without a group has no position. It would get the same messages again with each
    request, so by default it gets only new ones.
    """
    from_time = none_if_unset(body.from_time)
    if body.deliver:
        deliver = body.deliver
    elif body.from_id is not None:
        deliver = FROM_ID
    elif from_time is not None:
        deliver = FROM_TIME
    else:
        deliver = EARLIEST if body.group_name else LATEST

    if deliver == FROM_ID:
        if body.from_id is None or not 0 <= body.from_id < 1 << 63:
            raise error("INVALID_REQUEST", reason="deliver from_id needs from_id, a message id")
        return deliver, body.from_id
    if deliver == FROM_TIME:
        if from_time is None:
            raise error("INVALID_REQUEST", reason="deliver from_time needs from_time")
        return deliver, milliseconds_since(from_time)
    if deliver not in (EARLIEST, LATEST):
        raise error(
            "INVALID_REQUEST", reason="deliver must be earliest, latest, from_id or from_time"
        )
    return deliver, 0


def _stream(
    request: Request, messages: list[Fetched], fence: str, lease_ms: int, last_id: int
) -> None:
    """Send each message as a reply of its own, without the cost of JSON and Base64."""
    request.respond_messages(messages, fence)
    lines = b"mq9-ack-wait: %d\r\n" % lease_ms if lease_ms else b""
    if last_id:
        lines += b"mq9-last-msg-id: %d\r\n" % last_id
    request.respond(b"", b"NATS/1.0 204\r\nmq9-count: %d\r\n%b\r\n" % (len(messages), lines))
