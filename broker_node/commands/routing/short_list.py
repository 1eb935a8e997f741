"""Turns the short list of a close call into a question for the judge, and its verdict into a Fit.

The judge can only select from this list, which has the agents that the caller may find. So
whatever a card or a request tells it, no other agent gets the request.
"""

from msgspec.structs import replace

from broker_node.access.referees import Answer
from broker_node.registry.fit.query import FITS, LESS_FIT, Candidate, Fit, FitQuery, Option
from mq9.access.tenants import Names
from mq9.protocol.judge import NONE, AgentCard, CloseCall, Outcome
from mq9.protocol.routing import Verdict


def permitted_options(query: FitQuery, fit: Fit) -> list[Option]:
    """Return the short list. The judge may overrule the default threshold, but not the caller's."""
    floor = query.min_confidence or 0
    options = (
        option._replace(agents=tuple(each for each in option.agents if each.confidence >= floor))
        for option in fit.short_list
    )
    return [option for option in options if option.agents]


def close_call(query: FitQuery, options: list[Option], names: Names) -> CloseCall:
    """Return the question. It omits the prefix of a tenant, which says nothing about an agent."""
    cards = (
        AgentCard(names.short(option.agents[0].name), option.texts[0], option.texts[1:])
        for option in options
    )
    return CloseCall(query.text, tuple(cards))


def read_result(call: CloseCall, result: object) -> Answer:
    """Interpret the result of the judge's task, which can be any JSON value."""
    if not isinstance(result, str):
        return Answer(Outcome.INVALID)
    text = result.strip()
    # This comes first, or an agent with this name would get every request that nobody can serve.
    if text == NONE:
        return Answer(Outcome.NONE)
    for place, card in enumerate(call.agents):
        if text == card.name:
            return Answer(Outcome.CHOSEN, place)
    return Answer(Outcome.NONE if text.casefold() == NONE else Outcome.INVALID)


def judged(fit: Fit, options: list[Option], answer: Answer) -> tuple[Candidate, ...]:
    """Return the candidates with the verdicts that follow from the judge's answer."""
    if not answer.is_verdict:
        return fit.candidates
    if answer.outcome is Outcome.NONE:
        return tuple(replace(each, verdict=Verdict.RULED_OUT) for each in fit.candidates)

    chosen = {each.name: replace(each, verdict=FITS) for each in options[answer.place].agents}
    others = (
        replace(each, verdict=LESS_FIT) if each.verdict == FITS else each
        for each in fit.candidates
        if each.name not in chosen
    )
    return (*chosen.values(), *others)
