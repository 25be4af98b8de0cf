"""A plain FSM refuses calls if its source files have changed, and an old command stores and returns another number."""

import decimal
import io
import json
import os
import sys
from importlib import import_module, invalidate_caches
from pathlib import Path
from textwrap import indent

import pytest

from pyraft import Log
from pyraft.core.apply.disk_fsm import DiskFsm
from pyraft.core.apply.fsm_runner import FsmRunner
from pyraft.core.apply.record.outcomes import decode_sample
from pyraft.core.apply.record.replay import RecordFile, _decode
from pyraft.core.apply.record.samples import Samples
from pyraft.core.state.node_log import NodeLog
from pyraft.logstore import InmemStore
from pyraft.runtime.threads import ThreadRuntime
from pyraft.snapshots import SnapshotMeta
from tests.support import plain_machines
from tests.support.nodes import fail_futures_inline, voters

SECOND = 10**9
PROGRAM = """
import os
from dataclasses import dataclass
from decimal import Decimal
from pyraft import FSM, BatchingFSM, VersionedFSM
{header}

@dataclass(slots=True)
class Row:
    value: int

class Bank({base}):
    code_version, total = 1, 0

    def __init__(self):
        self.rows, self.items, self.release = {{}}, [], {release}

    def apply(self, log):
        name, n = __import__("json").loads(log.data)
{body}

    def apply_batch(self, logs):
        return [self.apply(log) for log in logs]

    def snapshot(self):
        raise SystemExit

    restore = snapshot
"""
FEE = "self.rows[name] = n - RELEASE; return self.rows[name]"


def commands(count=8, step=1):
    """Return deposits to five accounts, ``step`` nanoseconds apart. Some amounts are as small as the counters."""
    pairs = [
        (("ann", "bob", "cy", "di", "eve")[i % 5], (100 + 37 * i, 3 + i)[i % 3 == 2]) for i in range(count)
    ]
    return [
        Log(i, 1, data=json.dumps(pair).encode(), appended_at=i * step) for i, pair in enumerate(pairs, 1)
    ]


class Member:
    """The source files and the record of a member that has no threads."""

    def __init__(self, folder):
        self.folder, self.modules = folder, set()

    def load(self, **sources):
        """Write the source files of a release, and import its module ``bank``."""
        self.unload()
        for name, source in sources.items():
            path = self.folder / f"{name.replace('_in_', '/')}.py"
            path.parent.mkdir(exist_ok=True)
            path.write_text(source)
            self.modules |= {name.replace("_in_", "."), name.partition("_in_")[0]}
        invalidate_caches()
        return import_module("bank")

    def unload(self):
        for name in self.modules:
            sys.modules.pop(name, None)

    def bank(self, release, body=FEE, base="FSM", header="", **sources):
        body = indent(body.replace("RELEASE", str(release)), " " * 8)
        source = PROGRAM.format(release=release, body=body, base=base, header=header)
        return self.load(bank=source, **sources).Bank()

    def run(self, fsm, logs, after=0, batch=1, disk=None):
        """Apply the entries that follow a snapshot at ``after``, and return the replay check."""
        store, record = InmemStore(), RecordFile(self.folder)
        store.store_logs(logs)
        start = SnapshotMeta("", after, 1, voters("n1"), 0, 0) if after else None
        runner = FsmRunner(
            ThreadRuntime(), "n1", fsm, NodeLog(store), int, fail_futures_inline, start, disk, record
        )
        for offset in range(after, len(logs), batch):
            runner._apply(logs[offset : offset + batch], None)
        record.close()
        return runner.replay

    def refusal(self, fsm, logs, after=0):
        """Replay in one batch, as a server does, and return the cause of its refusal."""
        replay = self.run(fsm, logs, after, batch=len(logs))
        assert bool(replay.changed) == bool(replay.refusal.replay)
        return replay.refusal.replay

    def sampled(self):
        return [frame.last for frame in _decode(RecordFile(self.folder).read()) if decode_sample(frame.sums)]


@pytest.fixture
def member(tmp_path, monkeypatch, plain_fsync):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # Two releases can have the same size and time.
    monkeypatch.setattr(os, "fsync", int)
    yield (member := Member(tmp_path))
    member.unload()


EDITS = {
    "a dict": FEE,
    "an attribute": "self.total += n - RELEASE; return self.total",
    "a list": "self.items.append(n - RELEASE); return [self.items[-1]]",
    "a tuple": "self.rows[name] = (name, n - RELEASE); return self.rows[name]",
    "a slot": "self.rows[name] = Row(n - RELEASE); return Row(n - RELEASE)",
    "a float": "self.rows[name] = n / (2 * RELEASE); return {'left': self.rows[name]}",
    "a Decimal": "self.rows[name] = Decimal(n - RELEASE); return f'{self.rows[name]:.2f} left'",
    "a negative amount": "self.rows[name] = RELEASE - n; return f'You have {self.rows[name]}.'",
    "an ID": "self.rows[name] = f'ord-{n + RELEASE}'; return self.rows[name]",
    "an address": "self.rows[name] = b'10.0.0.%d' % (n + RELEASE); return b'at ' + self.rows[name]",
    "a record that is the result": "self.total = n; self.rows[name] = [n, n - RELEASE]; return self.rows[name]",
    "a copy of the result": "self.last = self.rows[name] = n - RELEASE; return self.last",
}
NO_EDITS = {
    "the command leaves the place as it is": "self.rows[name] = n; return [n, self.release]",
    "the new number is not returned": "self.rows[name] = n * RELEASE; return n if RELEASE == 1 else 'ok'",
    "the old number is still returned": "self.rows[name] = n * RELEASE; return [n, self.rows[name]]",
    "the stored number is the same": "self.rows[name] = n; return n + RELEASE - 1",
    "the new number is elsewhere": "self.rows[name + 'RELEASE'] = n + RELEASE; return n + RELEASE",
    "a word": "self.rows[name] = 'ab'[RELEASE - 1]; return self.rows[name]",
    "a sentence": "self.rows[name] = f'total {n + RELEASE}'; return self.rows[name]",
    "a time": "self.rows[name] = 1_800_000_000.5 + RELEASE; return self.rows[name]",
    "a long ID": "self.rows[name] = 'a1-b2-c3-d4-e5-fRELEASE'; return self.rows[name]",
    "the sign of zero": "self.rows[name] = (0.0, -0.0)[RELEASE - 1]; return self.rows[name]",
}


@pytest.mark.parametrize("base", ["FSM", "BatchingFSM"])
@pytest.mark.parametrize("body", EDITS.values(), ids=EDITS)
def test_another_stored_and_returned_number_is_refused_until_the_previous_code_returns(member, body, base):
    logs = commands()
    member.run(member.bank(1, body, base), logs)

    for _ in range(2):
        assert "entry 1 now stores and returns" in member.refusal(member.bank(2, body, base), logs)
    assert not member.refusal(member.bank(1, body, base), logs)


@pytest.mark.parametrize("body", NO_EDITS.values(), ids=NO_EDITS)
def test_each_condition_of_the_rule_is_needed(member, body):
    member.run(member.bank(1, body), commands())

    assert not member.refusal(member.bank(2, body), commands())


@pytest.mark.parametrize("base", ["FSM", "BatchingFSM"])
def test_sample_at_the_end_of_a_batch_is_compared_with_its_own_command(member, base):
    body, logs = "self.total += n - RELEASE; return self.total", commands(9)
    member.run(member.bank(1, body, base), logs, batch=3)

    assert member.sampled() == [3, 6, 9]
    assert "entry 3 " in member.refusal(member.bank(2, body, base), logs)


def test_number_that_an_earlier_command_of_the_batch_has_written_does_not_count(member):
    body = "self.rows.setdefault('release', RELEASE); return [self.rows['release']]"
    member.run(member.bank(1, body), commands(), batch=4)

    assert member.sampled() == [4, 8]
    assert not member.refusal(member.bank(2, body), commands())


def test_samples_before_the_snapshot_are_left_out(member):
    member.run(member.bank(1), commands())

    assert "entry 8 " in member.refusal(member.bank(2), commands(), after=7)


def test_report_begins_at_an_earlier_exception(member):
    body = f"if log.index == 1 or (log.index, RELEASE) == (2, 2): raise ValueError\n{FEE}"
    member.run(member.bank(1, body), commands())

    assert member.run(member.bank(2, body), commands()).changed == (2, 3)


def test_versioned_fsm_takes_no_samples(member):
    member.run(member.bank(1, base="VersionedFSM"), commands())

    assert member.sampled() == []


def test_state_on_disk_takes_no_samples(member):
    body = f"self.open = self.commit = self.sync = lambda *_: {{}}; {FEE}"
    (bank := member.bank(1, body)).apply(commands(1)[0])
    disk = DiskFsm(ThreadRuntime(), bank, str(member.folder))
    disk.open()
    member.run(bank, commands(), disk=disk)

    assert RecordFile(member.folder).read() and member.sampled() == []


def test_class_without_a_source_file_takes_no_samples(member):
    bank = member.bank(1)
    (member.folder / "bank.py").unlink()
    member.run(bank, commands())

    assert member.sampled() == []


def test_unchanged_files_are_never_refused(member):
    body = "self.rows[name] = n + len(os.environ['BANK']); return self.rows[name]"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("BANK", "a")
        member.run(member.bank(1, body), commands())
        patch.setenv("BANK", "ab")

        assert not member.refusal(member.bank(1, body), commands())
        assert member.refusal(member.bank(1, body, header="# A comment."), commands())


def test_module_that_only_the_later_run_has_loaded_is_no_change(member):
    body = "self.rows[name] = n + ('rules' in __import__('sys').modules); return self.rows[name]"
    member.run(member.bank(1, body, header="lazy import rules", rules="FEE = 1"), commands())
    bank = member.bank(1, body, header="lazy import rules")
    import_module("rules")

    assert not member.refusal(bank, commands())


@pytest.mark.parametrize(
    ("header", "fee", "is_refused"),
    [
        ("import os, rules", "rules.FEE", True),
        ("from rules import FEE", "FEE", True),
        ("from facade import fee", "fee()", True),
        ("import shop.rules", "shop.rules.FEE", True),
        ("import facade", "facade.fee()", False),
    ],
)
def test_sources_are_the_modules_that_the_class_imports_directly(member, header, fee, is_refused):
    def bank(release):
        rules = f"FEE = {release}\ndef fee(): return FEE"
        sources = {"rules": rules, "shop_in_rules": rules, "facade": "from rules import fee"}
        return member.bank(1, FEE.replace("RELEASE", fee), header=header, **sources)

    member.run(bank(1), commands())

    assert bool(member.refusal(bank(2), commands())) == is_refused


def test_sources_include_a_base_class_and_its_relative_imports(member):
    def bank(release):
        base = "from pyraft import FSM\nfrom .rules import FEE\nclass Base(FSM):\n    fee = FEE"
        sources = {"shop_in_base": base, "shop_in_rules": f"FEE = {release}"}
        return member.bank(
            1, FEE.replace("RELEASE", "self.fee"), "Base", "from shop.base import Base", **sources
        )

    member.run(bank(1), commands())

    assert member.refusal(bank(2), commands())


def test_lazy_import_is_not_carried_out(member):
    member.run(member.bank(1, header="lazy import rules", rules="raise SystemExit"), commands())

    assert member.sampled()


@pytest.mark.parametrize(
    ("step", "later"), [(SECOND, [1040, 2064]), (SECOND // 2000, [2016]), (SECOND // 4000, [])]
)
def test_samples_after_the_first_sixteen_are_1024_entries_and_a_second_apart(member, step, later):
    member.run(member.bank(1), commands(2100, step))

    assert member.sampled() == [*range(1, 17), *later]


def test_commands_without_a_result_do_not_use_up_the_first_samples(member):
    member.run(member.bank(1, f"if log.index > 20: {FEE}"), commands(22))

    assert member.sampled() == [21, 22]


def test_only_the_latest_64_samples_are_compared(member):
    logs = commands(80)
    for end in range(16, 81, 16):
        member.run(member.bank(1), logs[:end], after=end - 16)

    assert len(member.sampled()) == 80
    assert "entry 17 " in member.refusal(member.bank(2), logs)


def is_found(member, state, data=b"", result=4711):
    bank = member.bank(1)
    vars(bank).clear()
    bank.state = state
    return bool(Samples(bank).take(Log(1, 1, data=data), result))


@pytest.mark.parametrize(("newer", "expected"), [(15, True), (16, False)])
def test_search_reads_the_newest_items_of_a_container(member, newer, expected):
    values = [4711, *[0] * newer]

    assert is_found(member, values) == is_found(member, dict(enumerate(values))) == expected


@pytest.mark.parametrize("kind", [str, int, str.encode])
def test_search_reads_the_keys_that_the_command_names(member, kind):
    state = {kind(str(key)): 4711 * (key == 7) for key in range(1000)}

    assert is_found(member, state, b"set 7")
    assert not is_found(member, state, b"set 8")
    assert not is_found(member, state, b"a " * 16 + b"7")
    assert not is_found(member, state, b" " * 256 + b"7")


@pytest.mark.parametrize(("depth", "expected"), [(254, True), (255, False)])
def test_search_reads_256_values(member, depth, expected):
    state = 4711
    for _ in range(depth):
        state = [state]

    assert is_found(member, state) == expected


@pytest.mark.parametrize(("padding", "expected"), [(252, True), (256, False)])
def test_search_reads_the_start_of_a_text(member, padding, expected):
    text = " " * padding + "4711"

    assert is_found(member, 4711, result=text) == is_found(member, 4711, result=text.encode()) == expected


def test_sample_has_at_most_sixteen_places(member):
    bank = member.bank(1)
    bank.items = [[4711] * 16] * 4

    assert len(Samples(bank).take(Log(1, 1), 4711)) == 16 + 1


def test_search_runs_no_code_of_the_application(member):
    calls = []

    def spy(base):
        names = "__getattribute__ __getitem__ __iter__ __reversed__ __len__ __contains__ __eq__ __repr__ get items keys"
        methods = {name: lambda *_, name=name: calls.append(name) for name in names.split()}
        return type("Spy", (base,), methods | {"__module__": "bank", "__hash__": lambda _: hash("ann")})

    cycle = []
    cycle.append(cycle)
    spies = [spy(object)(), spy(dict)(ann=1), spy(list)([1]), spy(tuple)([1]), {spy(str)("ann"): 1}]
    others = [10**5000, float("nan"), decimal.Decimal("1.5"), iter([1]), cycle, 4711]

    with decimal.localcontext(flags=[]) as context:
        assert is_found(member, [*spies, *others], b"ann", result=[*spies, 4711])
        assert not any(context.flags.values())
    assert calls == []


def test_state_that_cannot_be_read_before_the_command_contradicts_nothing(member):
    body = f"self.items.clear(); {FEE}"
    member.run(member.bank(1, body), commands(1))
    bank = member.bank(2, body)
    bank.items.append(
        decimal.Decimal("sNaN")
    )  # Its conversion raises, as a dict does that another thread changes.

    assert not member.refusal(bank, commands(1))


MACHINES = [kind.__name__ for kind in plain_machines.Machine.__subclasses__()]


@pytest.mark.parametrize("name", MACHINES)
def test_harmless_release_is_not_refused(member, name):
    source, logs = Path(plain_machines.__file__).read_text(), commands(16)
    kind = getattr(member.load(bank=source), name)
    member.run(first := kind(), logs[:5])
    snapshot = first.snapshot()
    member.run(old := kind(), logs)
    assert member.sampled()

    kind = getattr(member.load(bank=source.replace("NEW = False", "NEW = True")), name)
    (restored := kind()).restore(io.BytesIO(snapshot))
    for fsm, after in (kind(), 0), (restored, 5):
        assert not member.refusal(fsm, logs, after)
        assert fsm.view() == old.view()
