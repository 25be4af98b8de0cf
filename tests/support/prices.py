"""Two releases of an application, in memory and in SQLite. The migration converts euros to cents."""

from contextlib import contextmanager

from pyraft import Replicated, command, query
from pyraft.cli.main import main
from pyraft.server import Server
from pyraft.store import SqliteFSM
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import running


class Euros(Replicated):
    def __init__(self):
        self.prices = []

    @command
    def add(self, euros):
        self.prices.append(euros)

    @query
    def total(self):
        return sum(self.prices)


class Cents(Euros, version=2, previous=Euros, compatible_with=1):
    def migrate(self, old):
        self.prices = [100 * price for price in old.prices]

    @command
    def add(self, euros):
        self.prices.append(100 * euros)

    @command
    def add_cents(self, cents):
        self.prices.append(cents)

    @query
    def cents(self):
        return sum(self.prices)


class SqlEuros(SqliteFSM):
    schema = "CREATE TABLE prices (price INTEGER)"

    @command
    def add(self, euros):
        self.db.execute("INSERT INTO prices VALUES (?)", (euros,))

    @query
    def total(self):
        return self.reader().execute("SELECT sum(price) FROM prices").fetchone()[0]


class SqlCents(SqlEuros, version=2, previous=SqlEuros, compatible_with=1):
    def migrate(self, old):
        self.db.execute("UPDATE prices SET price = 100 * price")

    @command
    def add(self, euros):
        self.db.execute("INSERT INTO prices VALUES (?)", (100 * euros,))

    @command
    def add_cents(self, cents):
        self.db.execute("INSERT INTO prices VALUES (?)", (cents,))

    @query
    def cents(self):
        return self.reader().execute("SELECT sum(price) FROM prices").fetchone()[0]


def cli(server, *arguments):
    return main([*map(str, arguments), "--servers", server.clients])


def call(server, method, *arguments):
    with server.client(timeout=WAIT_TIMEOUT) as client:
        return client.call(method, *arguments).result()


@contextmanager
def deployed(root, *classes, **options):
    """Run a member for each class. Yield the servers, and a function that restarts one with another class."""

    def deploy(position, cls, **options):
        status = servers[position].raft.status()
        servers[position].stop()
        servers[position] = Server(
            root / status.id,
            id=status.id,
            address=status.address,
            clients="127.0.0.1:0",
            config=config(),
            fsm=cls(),
            **options,
        )
        servers[position].start()
        eventually(lambda: cli(servers[position], "status", "--strict") == 0, "the rollout may continue")

    with running(root, len(classes), lambda id: {"fsm": classes[int(id[1:]) - 1]()}, **options) as servers:
        try:
            yield servers, deploy
        finally:
            for server in servers:
                server.stop()
