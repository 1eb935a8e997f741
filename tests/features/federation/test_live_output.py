"""The live output of a task in another cluster."""

from tests.features.federation.link_requests import FETCH, submit
from tests.features.federation.linked_sites import FederatedSite, Wire


def test_caller_reads_parts_across_the_link(
    us: FederatedSite, eu: FederatedSite, wire: Wire
) -> None:
    task = submit(wire, us.operator)["task"]
    waiting = us.operator.publish(f"TASK.STREAM.orders.in@eu.{task}", {"max_wait_ms": 30_000})
    wire.run()
    [message] = eu.operator.command("MSG.FETCH.orders.in", FETCH)["messages"]
    parts = {"fence": message["fence"], "number": 1, "parts": ["Hello"]}
    assert (
        wire.command(us.operator, f"TASK.EMIT.orders.in@eu.{task}", parts)["code"]
        == "INVALID_ADDRESS"
    )
    eu.operator.command(f"TASK.EMIT.orders.in.{task}", parts)
    wire.run()
    first = us.operator.decode(waiting)
    assert ([each["value"] for each in first["parts"]], first["ended"]) == (["Hello"], False)
    eu.operator.command(
        f"TASK.UPDATE.orders.in.{task}", {"fence": message["fence"], "state": "completed"}
    )
    last = wire.command(us.operator, f"TASK.STREAM.orders.in@eu.{task}", {"after": first["next"]})
    assert (last["parts"], last["ended"]) == ([], True)
