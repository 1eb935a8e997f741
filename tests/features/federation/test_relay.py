"""A broker without a link sends its batches through one that has a link."""

import pytest

from broker_node.features.federation.link import FIRST_BATCH_SIZES
from tests.features.federation.linked_sites import FederatedSite, Wire
from tests.features.federation.subtask_scene import Scene


@pytest.mark.parametrize("make_site", [True], indirect=True)
def test_relayed_subtasks_get_the_batch_size_of_the_link(
    us: FederatedSite, eu: FederatedSite
) -> None:
    scene = Scene(us, eu)
    scene.delegate()
    [sender] = [index for index in (0, 1) if us.federation(index).peers["eu"].backlogs]
    Wire(us, eu, brokers=(1 - sender, 0)).run(3)
    assert scene.states_in_eu() == ["submitted"]
    assert us.federation(sender).peers["eu"].batch_sizes.one_bytes > FIRST_BATCH_SIZES.one_bytes
