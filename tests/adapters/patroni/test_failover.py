"""Three Patronis with real PostgreSQL lose no acknowledged row and never have two primaries."""

import faulthandler
import json
import shutil
import signal
import time
from contextlib import closing, suppress

import pytest

from pyraft import Client, RaftError
from pyraft.transport import Tls
from tests.adapters.patroni.machines import TIMEOUT, Machine, Observer, three_machines, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500)]


class Scenario:
    def __init__(self, machines: list[Machine], client: Client):
        self.machines, self.client, self.box = machines, client, machines[0].box
        primary, _ = wait_for(self.roles, "a primary with two standbys")
        assert primary.query("create table rows (id bigint primary key)") == []
        self.observer = Observer(machines)

    def close(self) -> None:
        self.observer.close()

    def others(self, machine: Machine) -> list[Machine]:
        return [other for other in self.machines if other is not machine]

    def roles(self) -> tuple[Machine, Machine] | None:
        """Return the primary and its synchronous standby, once all databases and the DCS agree on them."""
        by_name = {machine.name: machine for machine in self.machines}
        with suppress(RaftError):
            values = {entry.key: entry.value for entry in self.client.list("/service/demo/").result()}
            sync = json.loads(values.get("/service/demo/sync", b"{}"))
            primary, standby = by_name.get(sync.get("leader")), by_name.get(sync.get("sync_standby"))
            if primary and standby and values.get("/service/demo/leader") == primary.name.encode():
                streaming = primary.query(
                    "select application_name, sync_state from pg_stat_replication where state = 'streaming'"
                )
                if streaming and len(streaming) == 2 and (standby.name, "sync") in streaming:
                    return primary, standby
        return None

    def settle(self, event: str) -> tuple[Machine, Machine]:
        """Wait until the cluster is complete and accepts writes, and check both guarantees."""
        now = time.monotonic()
        wait_for(lambda: self.observer.writers_since(now), f"writes after {event}")

        def missing_rows():
            acknowledged = {row for _, _, row in [*self.observer.acknowledged]}
            roles = self.roles()
            rows = roles and roles[0].query("select id from rows")
            return rows is not None and (roles, acknowledged - {row for (row,) in rows})

        roles, missing = wait_for(missing_rows, f"a complete cluster after {event}")
        assert not missing, f"acknowledged rows were lost after {event}"
        assert not self.observer.simultaneous_primaries(), f"two primaries after {event}"
        return roles

    def pyraft(self, *arguments: str) -> bool:
        """Run the pyraft command, and return whether it succeeded."""
        self.box.environment["PYRAFT_TOKEN"] = self.machines[0].secret
        servers = ",".join(machine.clients for machine in self.machines)
        return self.box.run("-m", "pyraft", *arguments, "--servers", servers, "--ca", "ca.pem")[0] == 0

    def switch_over(self, primary: Machine, standby: Machine) -> None:
        command = ["-c", "from patroni.ctl import ctl; ctl()", "-c", primary.config]
        _, output = self.box.run(*command, "switchover", "--candidate", standby.name, "--force")
        print(output)
        wait_for(lambda: standby.name in self.observer.writers_since(0), "the candidate takes over")

    def kill_the_primary(self, primary: Machine, standby: Machine) -> None:
        # The worst case: pyraft needs an election too, after which the leader key gets a full TTL again.
        wait_for(lambda: self.pyraft("members", "lead", primary.name), "the primary's member leads pyraft")
        primary.kill()
        now = time.monotonic()
        wait_for(lambda: self.observer.writers_since(now), "a failover")
        primary.start()

    def partition_the_primary(self, primary: Machine, standby: Machine) -> None:
        """Cut only the primary's Patroni off. It has to demote itself before the others promote a standby."""
        primary.link.is_up.clear()
        now = time.monotonic()
        wait_for(lambda: self.observer.writers_since(now) - {primary.name}, "a failover in a partition")
        primary.link.is_up.set()  # Its delayed renewal arrives now, and must not displace the new leader.

    def wipe_the_standby(self, primary: Machine, standby: Machine) -> None:
        standby.kill(signal.SIGQUIT)
        shutil.rmtree(standby.home / "pyraft")
        shutil.rmtree(standby.home / "postgres")
        standby.start()
        # Only a member that has caught up and may vote again can become the leader.
        wait_for(lambda: self.pyraft("members", "lead", standby.name), "the wiped member leads pyraft")

    def kill_patroni_alone(self, primary: Machine, standby: Machine) -> None:
        """The surviving PostgreSQL must not have inherited the member's ports or its directory lock."""
        standby.patroni.kill()
        standby.patroni.wait()
        standby.start()
        wait_for(lambda: self.pyraft("members", "lead", standby.name), "the restarted member leads pyraft")

    def lose_the_quorum(self, primary: Machine, standby: Machine) -> None:
        """Freeze two members. Their databases keep running, so only Patroni can stop the writes."""
        for machine in self.others(primary):
            machine.patroni.send_signal(signal.SIGSTOP)
        wait_for(lambda: primary.query("select pg_is_in_recovery()") == [(True,)], "the primary is demoted")
        for machine in self.others(primary):
            machine.patroni.send_signal(signal.SIGCONT)

    def kill_all(self, primary: Machine, standby: Machine) -> None:
        for machine in self.machines:
            machine.kill()
        for machine in self.machines:
            machine.start()


def test_failures_lose_no_row_and_never_leave_two_primaries():
    faulthandler.cancel_dump_traceback_later()  # The suite would report this long test as hanging.
    with three_machines() as machines:
        tls = Tls.from_files(ca=machines[0].box.home / "ca.pem")
        client = Client(
            [machine.clients for machine in machines], tls=tls, token=machines[0].secret, timeout=3
        )
        with client, closing(Scenario(machines, client)) as scenario:
            roles = scenario.settle("the start")
            for event in (
                scenario.switch_over,
                scenario.kill_the_primary,
                scenario.partition_the_primary,
                scenario.wipe_the_standby,
                scenario.kill_patroni_alone,
                scenario.lose_the_quorum,
                scenario.kill_all,
            ):
                event(*roles)
                roles = scenario.settle(event.__name__)
            observer, (primary, standby) = scenario.observer, roles
            print(f"{len(observer.acknowledged)} rows acknowledged by {len(observer.periods)} primaries")
            assert len(observer.periods) >= 6, "the monitor missed a primary"

            # A control: the monitor does notice a standby that is promoted behind Patroni's back.
            standby.patroni.send_signal(signal.SIGSTOP)
            assert standby.query("select pg_promote()") == [(True,)]
            wait_for(observer.simultaneous_primaries, "the monitor reports the second primary")

            primary.patroni.terminate()
            assert primary.patroni.wait(TIMEOUT) == 0
