"""A simulated service whose clients the test controls."""

from functools import partial

from pyraft import Client
from tests.fuzz.service.cluster import ServiceCluster
from tests.fuzz.service.link import SimHttpTransport


class ClientScript(ServiceCluster):
    """A cluster with one application process, in which the test creates its clients."""

    def prepare(self):
        leader = self.leader().id
        self.run(1)
        self.ids = [leader, *(id for id in self.servers if id != leader)]
        self.client(left_out=range(1 << 30))
        self.app, self.retained = self.actors[0], []

    def call(self, work):
        results = []
        self.scheduler.spawn("test", lambda: results.append(work()), self.app.runtime.group)
        self.run_until(lambda: results, 120)
        self.retained += results
        return results[0]

    def connect(self, order=(0, 1, 2), follow=True, **settings):
        """Return a client that tries the members in this order, where 0 is the first leader."""
        transport = partial(SimHttpTransport, self.app.runtime, self.app.link, self.resolve)
        servers = [f"{self.ids[position]}:7100" for position in order]
        client = self.call(
            partial(Client.over, transport, self.app.runtime, servers=servers, follow=follow, **settings)
        )
        client._context.endpoints._start = 0
        return client
