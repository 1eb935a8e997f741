"""Which meta node a client tries next, and when its request names the cluster."""

import pytest

from meta_service.api.channels import channel_target
from meta_service.api.nodes import MEMBERS_FILE, Attempt, Destination, LeaderSearch, MetaNodes
from mq9.common.net.address_book import AddressBook, Route

MEMBERS = ("m1:1", "m2:1", "m3:1")
OURS = b"ours"


def informed_nodes(*configured, book=None, directory=None):
    nodes = MetaNodes(configured, book, directory)
    nodes.learn(OURS, MEMBERS)
    return nodes


def tried_addresses(nodes, count):
    search, tried = LeaderSearch(nodes), []
    for _ in range(count):
        tried.append(search.destination.address)
        search.move_on(tried[-1])
    return tried


def test_complete_list_is_tried_in_its_order():
    assert tried_addresses(informed_nodes(*MEMBERS), 4) == [*MEMBERS, "m1:1"]


def test_load_balancer_is_tried_between_all_members():
    tried = tried_addresses(informed_nodes("balancer:1"), 6)
    assert (tried[::2], tried[1::2]) == (["balancer:1"] * 3, list(MEMBERS))


def test_stale_list_and_members_are_all_tried():
    tried = tried_addresses(informed_nodes("gone:1", "m1:1"), 4)
    assert tried == ["gone:1", "m2:1", "m1:1", "m3:1"]


def test_two_requests_that_fail_together_skip_no_node():
    search = LeaderSearch(informed_nodes("m1:1"))
    search.move_on("m1:1")
    search.move_on("m1:1")
    assert search.destination.address == "m2:1"


def test_another_cluster_is_only_the_last_resort():
    nodes = informed_nodes("m1:1")
    configured, learned = Destination("m1:1"), Destination("m2:1", is_configured=False)
    for address in MEMBERS:
        assert nodes.attempt(configured, None).cluster_id == OURS
        nodes.on_no_reply(Attempt(address))
    assert nodes.attempt(learned, None).cluster_id == OURS
    nodes.on_reply(nodes.attempt(configured, None))
    assert nodes.attempt(configured, None).cluster_id == b""
    nodes.on_reply(nodes.attempt(learned, None))
    assert nodes.attempt(configured, None).cluster_id == OURS


@pytest.mark.parametrize(
    ("refusing", "is_rebuilding", "is_used"),
    [(0, False, False), (1, False, False), (2, False, True), (0, True, True)],
)
def test_foreign_view_is_used_only_in_place_of_the_members(refusing, is_rebuilding, is_used):
    nodes, removed = informed_nodes("removed:1"), Destination("removed:1")
    for number, address in enumerate((*MEMBERS, removed.address)):
        nodes.on_no_reply(Attempt(address), is_refused=number < refusing)
    assert nodes.attempt(removed, None, reads_view=False).cluster_id == OURS
    attempt = nodes.attempt(removed, None)
    assert nodes.accepts_view(attempt, b"theirs", is_rebuilding=is_rebuilding) is is_used
    assert nodes.attempt(removed, None).cluster_id == (b"" if is_rebuilding else OURS)


def test_remembered_ip_address_never_leads_to_another_cluster():
    now_s = [0.0]
    book = AddressBook(None, lambda _, on_result: on_result(("10.0.0.1",)), lambda: now_s[0])
    nodes = informed_nodes("m1:1", book=book)
    route = nodes.find_blocking("m1:1")
    for address in MEMBERS:
        nodes.on_no_reply(Attempt(address))
    assert nodes.attempt(Destination("m1:1"), route).cluster_id == b""
    now_s[0] += 60
    assert nodes.attempt(Destination("m1:1"), route).cluster_id == OURS


def test_member_at_former_address_of_the_leader_is_left():
    answers = [("10.0.0.2",), ("10.0.0.1",)]
    now_s = [0.0]
    book = AddressBook(None, lambda _, on_result: on_result(answers.pop()), lambda: now_s[0])
    nodes = informed_nodes("m1:1", book=book)
    former = nodes.find_blocking("m1:1")
    now_s[0] += 60
    nodes.on_no_reply(Attempt("m1:1", nodes.find_blocking("m1:1")))
    assert book.route("m1") == former
    nodes.on_reply(Attempt("m1:1", former, OURS), leader="m1:1")
    assert book.route("m1").ips == ("10.0.0.2",)


def test_members_are_stored_for_the_same_configuration(tmp_path):
    informed_nodes("m1:1", directory=tmp_path).save()
    assert MetaNodes(["m1:1"], None, tmp_path).learned == MEMBERS[1:]
    assert not MetaNodes(["other:1"], None, tmp_path).learned
    (tmp_path / MEMBERS_FILE).write_text("{")
    assert not MetaNodes(["m1:1"], None, tmp_path).learned


def test_node_without_a_leader_does_not_erase_the_members():
    nodes = informed_nodes("m1:1")
    nodes.learn(OURS, ())
    assert nodes.learned == MEMBERS[1:]
    nodes.learn(b"another", ())
    assert not nodes.learned


@pytest.mark.parametrize("address", ["10.0.0.1:1", "[::1]:1", "dns:///m1:1", "unix:/run/m1:1"])
def test_address_without_a_name_goes_to_grpc_unchanged(address):
    route = MetaNodes([address], AddressBook()).find_blocking(address)
    assert channel_target(address, route)[0] == address


def test_target_has_all_addresses_of_a_name():
    target, _ = channel_target("m1:1", Route("m1", ("fd00::1", "10.0.0.1")))
    assert target == "ipv6:[fd00::1]:1,[::ffff:10.0.0.1]:1"
