"""Replicate through real nginx, with the directives that the deployment guide names for a member port."""

import re

import pytest

from pyraft import Raft
from tests.e2e.proxies.proxies import GUIDE, find_program, running_proxy
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.ports import free_addresses
from tests.support.write_scripts import Journal

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(find_program("nginx") is None, reason="nginx is not installed"),
]


def grpc_configuration(name, address, members):
    advice = GUIDE.read_text(encoding="utf-8").partition("For nginx, set ")[2].partition(".")[0]
    directives = "".join(f"{directive};" for directive in re.findall("`(.*?)`", advice))
    return f"server {{ listen {address} http2; {directives} location / {{ grpc_pass {members[0]}; }} }}"


def test_a_command_above_the_default_limit_of_nginx_is_replicated(tmp_path):
    first, second = free_addresses(2)
    with (
        running_proxy("nginx", [second], grpc_configuration) as proxy,
        Raft.open(
            tmp_path / "n1",
            fsm=Journal(),
            id="n1",
            address=first,
            bootstrap={"n1": first},
            config=config(1.0),
        ) as leader,
        Raft.open(
            tmp_path / "n2",
            fsm=Journal(),
            id="n2",
            address=second,
            advertise=proxy.clients,
            config=config(1.0),
        ) as follower,
    ):
        leader.apply(bytes(2 << 20), WAIT_TIMEOUT, forward=True).result()
        leader.add_nonvoter("n2", proxy.clients).result(WAIT_TIMEOUT)
        eventually(lambda: follower.applied_index == leader.last_index, "the follower has the command")
