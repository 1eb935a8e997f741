"""Lets an agent, the judge, decide the close calls of routing (docs/design/routing.md#the-judge).

If the judge is down, the score decides. If it is only busy, the request gets a retryable error,
and its retry finds the verdict. access/referees.py tells the two apart.
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol

import msgspec
from msgspec.structs import replace

from broker_node.access.referees import Answer, Question, Referee
from broker_node.commands.routing.short_list import (
    close_call,
    judged,
    permitted_options,
    read_result,
)
from broker_node.registry.fit.query import Fit, FitQuery, OnFit
from mq9.access.tenants import Names
from mq9.errors import Mq9Error, error
from mq9.protocol.judge import Judgement, Outcome

_OnResult = Callable[[Fit | Mq9Error], None]


class JudgeLink(Protocol):
    """What `Judge` needs of the broker."""

    referee: Referee

    def fit(self, query: FitQuery, done: OnFit) -> None:
        """Find the agents that fit by their score."""

    def may_judge(self, tenant: str) -> bool:
        """Return whether this tenant's close calls go to the judge. Empty means no tenant."""


class Judge:
    """Corrects the scores of one broker's close calls."""

    def __init__(self, link: JudgeLink) -> None:
        self._link = link
        self.referee = link.referee

    def fit(self, query: FitQuery, names: Names, done: _OnResult) -> None:
        """Find the agents that fit: by their score, and in a close call by the judge's verdict."""

        def on_fit(failure: Mq9Error | None, fit: Fit) -> None:
            if failure is not None:
                done(failure)
            else:
                self._review(query, names, fit, done)

        has_judge = self._link.may_judge(names.tenant)
        self._link.fit(replace(query, needs_short_list=has_judge), on_fit)

    def close(self) -> None:
        """Give up the open questions."""
        self.referee.close()

    def _review(self, query: FitQuery, names: Names, fit: Fit, done: _OnResult) -> None:
        """Pass `fit` on, corrected by the judge's verdict if it is a close call."""
        options, referee = permitted_options(query, fit), self.referee
        if not options:
            done(fit)
            return

        def on_answer(answer: Answer) -> None:
            if answer.refusal is not None:
                done(answer.refusal)
                return
            if answer.outcome is Outcome.BUSY:
                done(error("UNAVAILABLE", reason=f"{referee.role} is busy; retry"))
                return
            judgement = Judgement(referee.role.name, answer.outcome, answer.is_cached)
            done(fit._replace(candidates=judged(fit, options, answer), judgement=judgement))

        call = close_call(query, options, names)
        body, read = msgspec.json.encode(call), partial(read_result, call)
        referee.ask(Question(body, names.tenant, query.user, read), on_answer)
