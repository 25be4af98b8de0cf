"""A logger that ``__init__`` stores is not part of the state, and needs no declaration."""

import io

import pytest

from pyraft import ConfigError, Log
from pyraft.store import encode_call, encode_migration
from pyraft.store._sessions.dispatch import try_migration
from tests.support.class_shapes import define, load, steps, used

LOGGERS = pytest.mark.parametrize(
    "logger",
    [
        "logging.getLogger('shop')",
        "logging.LoggerAdapter(logging.getLogger('shop'), {})",
        "structlog.get_logger()",
        "structlog.get_logger().bind(shop=1)",
    ],
)


def with_logger(logger, step="self.log.info('sold')\nreturn self.sales", **parts):
    return define(step, init=f"self.log = {logger}", before="import structlog", **parts)


@LOGGERS
@pytest.mark.parametrize("body", ["", "__slots__ = ('log',)"], ids=["dict", "slot"])
def test_logger_changes_neither_the_snapshot_nor_the_digest_and_survives_a_restore(logger, body):
    shop, plain = used(kind := with_logger(logger, body=body), 1), used(define("pass"), 1)
    assert shop.snapshot() == plain.snapshot()
    assert (shop.digest()(), shop._digest_schema()) == (plain.digest()(), plain._digest_schema())
    (restarted := kind()).restore(io.BytesIO(shop.snapshot()))
    assert steps(restarted, 1) == [2]


def test_command_may_replace_the_logger_but_not_add_one():
    assert steps(with_logger("structlog.get_logger()", "self.log = self.log.bind(n=n)")(), 1) == [None]
    shop = used(kind := with_logger("logging.getLogger()", "if n: self.other = self.log"), 0)
    with pytest.raises(ConfigError, match=r"Shop\.other"):
        shop.apply(Log(4, 1, data=encode_call(kind.step, 1)))


def test_migration_and_its_trial_can_use_both_loggers():
    after = """
class Shop(Shop, version=2, previous=Shop):
    def migrate(self, old):
        old.log.info("leaving")
        self.log.info("migrating")
"""
    shop = (kind := with_logger("logging.getLogger()", after=after))()
    shop.apply(Log(3, 1, data=encode_call(kind.__base__.step, 1)))
    migration = Log(4, 1, data=encode_migration(kind))
    assert try_migration(shop, 2, migration) == []
    shop.apply(migration)
    assert steps(shop, 1) == [2]


SQLITE = """
import logging, structlog
from pyraft.store import SqliteFSM, command

class Shop(SqliteFSM):
    schema = "CREATE TABLE sales (units)"

    def __init__(self):
        self.log = {}

    @command
    def sell(self) -> None:
        self.db.execute("INSERT INTO sales VALUES (1)")
        {}
"""


@LOGGERS
def test_logger_beside_a_database_needs_no_declaration_and_neither_does_its_line(logger, tmp_path):
    digests = []
    for line in "pass", "self.log.info('sold')":
        (shop := load(SQLITE.format(logger, line))()).open(tmp_path)
        digests.append(shop.__pyraft_schema__.quiet_sources)
        shop.close()
    assert digests[0] == digests[1]
