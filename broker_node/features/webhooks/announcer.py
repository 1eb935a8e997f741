"""Announces the new questions of one mailbox to its webhook, one call for each.

The core stores which questions are new. A question counts as announced once its call has succeeded,
so a new leader can repeat the last call, with the same id.
"""

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import quote

from broker_node.core import (
    Mailbox,
    Mailboxes,
    NewQuestion,
    Timer,
    has_new_questions,
    mark_announced,
    next_new_question,
)
from broker_node.features.webhooks.calls import WebhookCall, WebhookCalls
from broker_node.features.webhooks.model import QUESTION_ASKED, Event, Webhook
from mq9.common.base.backoff import next_pause
from mq9.common.config.limits import WEBHOOK_GAP_S, WEBHOOK_PAUSE_S, WEBHOOK_PAUSE_S_MAX
from mq9.errors import Mq9Error, StorageError

if TYPE_CHECKING:
    from mq9.common.net.http_post import Outcome

_STEP_WORK: Final = 32  # A step takes as long as a timer for this many messages.


class Subscriber(NamedTuple):
    """The webhook of one mailbox, which can change or vanish during each wait."""

    # Returns the mailbox and its webhook, or None if that must not be called.
    find: Callable[[], tuple[Mailbox, Webhook] | None]
    record: Callable[[Webhook, Outcome], None]  # Counts the outcome of a call of this webhook.


class Announcer:
    """Has at most one call, commit or timer at a time."""

    def __init__(self, mailboxes: Mailboxes, calls: WebhookCalls, subscriber: Subscriber) -> None:
        self._mailboxes = mailboxes
        self._calls = calls
        self._subscriber = subscriber
        self._is_busy = False
        self._pause_s = 0.0  # It grows with each failure in a row.
        self._pause_timer: Timer | None = None

    def wake(self) -> None:
        """Look for new questions, unless the running work will do that."""
        if not self._is_busy:
            self._is_busy = True
            self._step_in(0)

    def end_pause(self) -> None:
        """Try again soon, because the webhook was set again."""
        self._pause_s = 0.0
        if self._pause_timer is not None:
            self._pause_timer.cancel()
            self._pause_timer = self._step_in(WEBHOOK_GAP_S)

    def _step_in(self, wait_s: float) -> Timer:
        return self._mailboxes.timers.at(self._mailboxes.clock.monotonic_s() + wait_s, self._step)

    def _pause(self, at_least_s: float = 0.0) -> None:
        self._pause_s = next_pause(self._pause_s, WEBHOOK_PAUSE_S, WEBHOOK_PAUSE_S_MAX)
        self._pause_timer = self._step_in(max(self._pause_s, at_least_s))

    def _step(self) -> int:
        """Queue a call, if the mailbox has a new question."""
        self._pause_timer = None
        found = self._find_work()
        if found is not None:
            _, webhook = found
            self._calls.add(webhook.account, self._make_call)
        return _STEP_WORK

    def _find_work(self) -> tuple[Mailbox, Webhook] | None:
        """Return where a new question waits. After None, the announcer is idle or pauses."""
        found = self._subscriber.find()
        if found is None or QUESTION_ASKED not in found[1].events:
            self._is_busy = False
            return None
        mailbox, _ = found
        try:
            self._is_busy = has_new_questions(mailbox)
        except StorageError as failure:
            self._mailboxes.report_corruption(mailbox, failure)
            self._is_busy = False
        if not self._is_busy:
            return None
        if not self._can_store(mailbox):  # The same question would be announced again and again.
            self._pause()
            return None
        return found

    def _can_store(self, mailbox: Mailbox) -> bool:
        return mailbox.backend.is_writable and not self._mailboxes.storage_failure

    def _make_call(self) -> WebhookCall | None:
        """Return the call that may begin now. Its question may have an answer by now."""
        found = self._find_work()
        if found is None:
            return None
        mailbox, webhook = found
        try:
            question = next_new_question(mailbox, webhook.questions_since_ms)
        except StorageError as failure:
            self._mailboxes.report_corruption(mailbox, failure)
            self._pause()
            return None
        if question is None:
            mailbox.backend.commit.then(self._on_stored)
            return None

        address, task = self._mailboxes.access.shown_address(mailbox.name), question.task.decode()
        link = f"{webhook.console_url}/console/#/question/{quote(address, safe='')}/{task}"
        if address != mailbox.name:  # An approver outside the tenant needs the full address.
            link += f"/{self._mailboxes.access.tenant_at(mailbox.name)}"
        data = {"mail_address": address, "task": task, "id": question.id, "url": link}
        name = b"%b %b %d" % (mailbox.address, question.task, question.number)
        now_ms = self._mailboxes.clock.real_ms()
        event = Event.of(QUESTION_ASKED, blake2b(name, digest_size=16).hexdigest(), now_ms, data)
        return webhook.call(event, now_ms, partial(self._on_called, webhook, question))

    def _on_called(self, called: Webhook, question: NewQuestion, outcome: Outcome) -> None:
        self._subscriber.record(called, outcome)
        found = self._subscriber.find()
        if found is None:
            self._is_busy = False
        elif outcome.problem or not self._can_store(found[0]):
            self._pause(outcome.retry_after_s)
        else:
            self._pause_s = 0.0
            mark_announced(found[0], question)
            found[0].backend.commit.then(self._on_stored)

    def _on_stored(self, failure: Mq9Error | None) -> None:
        if failure is None:
            self._step_in(0)
        else:
            self._pause()
