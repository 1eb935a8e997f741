"""What the times and failures of requests say about a model, with the test clock."""

import pytest

from mq9.common.net.model_health import Cause, ServiceError, ServiceHealth
from mq9.integrations.chat_model import Patience
from mq9.testing.clock import ManualClock


class Service:
    def __init__(self) -> None:
        self.clock = ManualClock()
        self.health = ServiceHealth(self.answer, 90, self.clock)

    def answer(self, after_s: float = 1) -> None:
        started_s = self.health.on_attempt()
        self.clock.advance(after_s)
        self.health.on_success(started_s, was_delayed=False)


@pytest.mark.parametrize(
    ("replies_s", "grace_s"), [([], 6), ([0.5], 0), ([5], 10), ([25], 30), ([25, 0.5], 0)]
)
def test_slow_model_may_be_silent_for_longer(replies_s: list[float], grace_s: float) -> None:
    service = Service()
    for each in replies_s:
        service.answer(each)
    assert Patience(3, awaits_slow_model=True).grace_s(service.health.reply_s) == grace_s
    assert Patience(3).grace_s(service.health.reply_s) == 0


def test_endless_rate_limit_for_one_text_is_due_to_its_content() -> None:
    health, failure = Service().health, ServiceError("status 429")
    failure.status, failure.retry_after_s = 429, 5
    started_s = health.on_attempt()
    health.on_failure(failure)
    assert health.cause_of(failure, started_s) is Cause.BUSY
    assert health.cause_of(failure, started_s, may_pause=False) is Cause.CONTENT


def test_refusal_is_not_the_beginning_of_a_later_outage() -> None:
    service = Service()
    service.health.on_failure(ServiceError("the model has refused the request"))
    service.clock.advance(3600)
    service.health.on_failure(ServiceError("status 500"))
    service.clock.advance(1)
    assert service.health.outage_s == 1
