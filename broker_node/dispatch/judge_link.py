"""Connects the judge of routing to the settings, the registry and the tenants of a broker."""

from msgspec.structs import replace

from broker_node.access.referees import Referee, RefereeLink, Role
from broker_node.commands.request import Broker
from broker_node.commands.routing.imported_cards import fit_among_served
from broker_node.registry.fit.query import FitQuery, OnFit
from mq9.protocol.agent_names import clean_name


class BrokerJudgeLink:
    """The `JudgeLink` of a broker."""

    def __init__(self, broker: Broker, link: RefereeLink) -> None:
        self._broker = broker
        self.name = clean_name(broker.settings.routing_judge)
        role = Role(self.name, broker.settings.routing_judge_timeout_s)
        self.referee = Referee(role, link, broker.clock, broker.hooks)

    def fit(self, query: FitQuery, done: OnFit) -> None:
        if (checks := self._broker.access.checks) is not None:
            query = replace(query, guards=checks.guards)
        fit_among_served(self._broker, query, done)

    def may_judge(self, tenant: str) -> bool:
        """Return whether there is a judge that may decide the close calls of this tenant.

        A judge that belongs to a tenant must not see the requests and cards of other tenants.
        """
        if not self.name:
            return False
        return self._broker.access.tenant_at(self.name) in ("", tenant)
