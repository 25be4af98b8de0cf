"""A lazy import that fails is a fault of one machine, and never the outcome of a command."""

from contextlib import closing
from importlib import import_module
from pathlib import PurePosixPath
lazy from json import name_of_a_later_release

import pytest
lazy import package_that_is_not_installed

from pyraft import FSM, Log, Replicated, command
from pyraft.store import Sessions, SqliteFSM, TypeCodec, encode_call
lazy from tests.support import broken_at_import, lacks_compiled_part


class Shop(
    Replicated, types=[TypeCodec(PurePosixPath, str, lambda text: package_that_is_not_installed.load(text))]
):
    @command
    def use_package(self):
        return package_that_is_not_installed.gross(1)

    @command
    def use_name(self):
        return name_of_a_later_release()

    @command
    def use_broken_package(self):
        return lacks_compiled_part.gross(1)

    @command
    def use_package_in_handler(self):
        try:
            return {}["rate"]
        except KeyError:
            return package_that_is_not_installed.gross(1)

    @command
    def use_optional_package(self):
        try:
            return lacks_compiled_part.gross(1)
        except ImportError as error:
            raise ValueError("taxes are not supported") from error

    @command
    def use_codec(self, path: PurePosixPath):
        pass

    @command
    def load(self, plugin):
        import_module(plugin)

    @command
    def check_plugin(self, plugin):
        try:
            import_module(plugin)
        except ImportError as error:
            raise ValueError("no such plugin") from error


def is_fatal(call):
    shop = Shop()
    with pytest.raises(Exception) as raised:
        shop.apply(Log(1, 1, data=call))
    assert shop.is_fatal(raised.value) == Sessions(Shop()).is_fatal(raised.value)
    return shop.is_fatal(raised.value)


@pytest.mark.parametrize(
    "call",
    [
        (Shop.use_package,),
        (Shop.use_name,),
        (Shop.use_broken_package,),
        (Shop.use_package_in_handler,),
        (Shop.use_codec, PurePosixPath("a")),
    ],
    ids=lambda call: call[0].__name__,
)
def test_a_failed_lazy_import_stops_the_member(call):
    assert is_fatal(encode_call(*call))


@pytest.mark.parametrize("method", [Shop.load, Shop.check_plugin])
def test_a_module_name_from_a_caller_stops_nobody(method):
    assert not is_fatal(encode_call(method, "no_such_plugin"))


def test_a_handled_failure_of_a_lazy_import_stops_nobody():
    assert not is_fatal(encode_call(Shop.use_optional_package))


@pytest.mark.parametrize("notes", [["while importing orders.csv"], [7], 7, None])
def test_the_notes_of_an_ordinary_error_stop_nobody(notes):
    class ReplyError(Exception):
        def __getattr__(self, name):
            raise KeyError(name)

    error = ReplyError()
    if notes is not None:
        error.__notes__ = notes

    assert not FSM.is_fatal(Shop(), error)


def test_a_package_that_fails_to_load_may_raise_any_exception():
    with pytest.raises(OSError, match="libtaxes") as raised:
        broken_at_import.gross(1)

    assert FSM.is_fatal(Shop(), raised.value)


@pytest.mark.parametrize(
    "gross",
    [lambda net: package_that_is_not_installed.gross(net), lambda net: lacks_compiled_part.gross(net)],
    ids=["missing", "broken"],
)
def test_sqlite_does_not_hide_the_failure_of_a_function(tmp_path, gross):
    class Till(SqliteFSM):
        def configure(self, connection):
            connection.create_function("gross", 1, gross)

        def execute(self, log):
            self.db.execute("SELECT gross(1)")

    with closing(till := Till()):
        till.open(str(tmp_path))
        with pytest.raises(ImportError) as raised:
            till.apply(Log(1, 1))

    assert till.is_fatal(raised.value)
