"""The releases of a generated application, which keeps sums, and the edits that lead from one to the next.

A release is a tuple of its class versions, oldest first.
"""

from string import Template
from textwrap import indent
from typing import NamedTuple

from tests.support.correct.idioms import IN_MEMORY, IN_SQLITE, SCHEMA

BONUS = 1000
"""Each migration adds this to the first sum, which exposes one that is skipped or repeated."""


class Sum(NamedTuple):
    """An idiom with the names for its templates. An inherited sum has its code in a base class."""

    idiom: str
    x: str
    other: str
    is_inherited: bool

    def code(self, part):
        template = getattr((IN_MEMORY | IN_SQLITE)[self.idiom], part)
        return Template(template).substitute(x=self.x, other=self.other)


class Version(NamedTuple):
    """A class version. Its command ``add<i>`` multiplies its input by ``number``, and adds that to sum i.

    Attributes:
        extends: Whether the class inherits from the previous version.
        attributes, parameters, report_fields: How many of each the edits have added.
        fields, enum_members: The same for the types in a command's argument, which all versions share.
    """

    number: int
    is_sqlite: bool
    sums: tuple[Sum, ...] = ()
    extends: bool = False
    is_compatible: bool = False
    attributes: int = 0
    parameters: int = 0
    report_fields: int = 0
    fields: int = 0
    enum_members: int = 0


def draw_first_release(rng, is_sqlite):
    version = Version(1, is_sqlite)
    for _ in range(rng.randint(2, 4)):
        version = _add_sum(rng, version)
    return (version,)


def draw_edit(rng, release):
    """Return a release with changes for which the guide says "Deploy it"."""
    version = release[-1]
    kinds = ["sums", "parameters", "report_fields", "fields", "enum_members"]
    if not version.is_sqlite:
        kinds += ["attributes", "attributes"]
    for kind in rng.sample(kinds, 2):
        value = _add_sum(rng, version).sums if kind == "sums" else getattr(version, kind) + 1
        version = version._replace(**{kind: value})
    return (*release[:-1], version)


def draw_class_version(rng, release):
    """Return a release with another class version, which may rename, retype and remove attributes."""
    old = release[-1]
    new = old._replace(number=old.number + 1, extends=rng.random() < 0.3, is_compatible=rng.random() < 0.5)
    if not new.extends and not new.is_sqlite:
        sums = [
            _replace_sum(rng, new, position) if rng.random() < 0.5 else each
            for position, each in enumerate(old.sums)
        ]
        new = new._replace(sums=tuple(sums), attributes=rng.randint(0, old.attributes))
    return (*release, new)


def _add_sum(rng, version):
    other = rng.choice([each.x for each in version.sums] or ["total"])
    return version._replace(sums=(*version.sums, _draw_sum(rng, version, len(version.sums), other)))


def _replace_sum(rng, version, position):
    old = version.sums[position]
    new = _draw_sum(rng, version, position, old.x)
    if rng.random() < 0.3:  # The name of the removed attribute lives on as a field.
        return new._replace(idiom="field of another object")
    if new.code("init").startswith(f"self.{new.x} =") and rng.random() < 0.5:
        return new._replace(x=old.x)
    return new


def _draw_sum(rng, version, position, other):
    idiom = rng.choice(list(IN_SQLITE if version.is_sqlite else IN_MEMORY))
    return Sum(idiom, f"sum{position}_v{version.number}", other, rng.random() < 0.3)


def source_of(release):
    """Return a module whose class ``App`` is the state machine of ``release``."""
    newest = release[-1]
    parts = [
        "from dataclasses import dataclass\nfrom decimal import Decimal\nfrom enum import Enum",
        "from pyraft import Replicated, command, query\nfrom pyraft.store import SqliteFSM",
        _block("class Size(Enum)", *_numbered("SIZE{0} = {0}", newest.enum_members + 1)),
        _block(
            "@dataclass\nclass Order",
            "units: int",
            "size: Size",
            *_numbered("field{}: int = 0", newest.fields),
        ),
        _block("@dataclass\nclass Report", "sums: list", *_numbered("field{}: int", newest.report_fields)),
        *dict.fromkeys(each.code("module") for version in release for each in version.sums),
    ]
    for old, version in zip((None, *release), release, strict=False):
        parts += [_base_class(version), _main_class(old, version, newest)]
    return "\n\n".join([*filter(None, parts), f"App = App{newest.number}\n"])


def _base_class(version):
    if version.extends:
        return ""
    parent = "SqliteFSM" if version.is_sqlite else "Replicated"
    inherited = [each for each in version.sums if each.is_inherited]
    return _block(f"class Base{version.number}({parent})", *_members(version, inherited, []))


def _main_class(old, version, newest):
    bases = f"App{old.number}" if version.extends else f"Base{version.number}"
    if old:
        bases += f", version={version.number}, previous=App{old.number}"
    if version.is_compatible:
        bases += f", compatible_with={old.number}"
    if version.extends:
        # An inherited command lacks the parameters that were added since.
        own = version.sums[len(old.sums) :] if version.parameters == old.parameters else version.sums
    else:
        own = [each for each in version.sums if not each.is_inherited]
    read = "self.read{}(self.reader())" if version.is_sqlite else "self.read{}()"
    sums = f"[{', '.join(_numbered(read, len(version.sums)))}]"
    return _block(
        f"class App{version.number}({bases})",
        f"rate = {version.number}",
        f"schema = {SCHEMA!r}" if version.is_sqlite else "",
        *_members(version, own, _numbered("self.limit{} = 10", version.attributes)),
        _migration(old, version) if old else "",
        _block("@query\ndef sums(self) -> list", f"return {sums}"),
        _block("@query\ndef report(self) -> Report", f"return Report({sums}{', 0' * newest.report_fields})"),
    )


def _members(version, sums, assignments):
    yield _block(
        "def __init__(self)", "super().__init__()", *[each.code("init") for each in sums], *assignments
    )
    parameters = "".join(_numbered(", extra{}: int = 0", version.parameters))
    extras = "".join(_numbered(" + extra{}", version.parameters))
    for each in sums:
        position = version.sums.index(each)
        yield each.code("body")
        yield _block(f"def read{position}(self, db=None)", f"return {each.code('read')}")
        yield _block(
            f"@command\ndef add{position}(self, order: Order{parameters}) -> int",
            f"amount = self.rate * (order.units + order.size.value{extras})",
            each.code("add"),
            f"return self.read{position}({'self.db' if version.is_sqlite else ''})",
        )


def _migration(old, version):
    lines, conversions = [], []
    if version.is_sqlite:
        lines.append(f"self.db.execute('ALTER TABLE entries ADD COLUMN note{version.number} TEXT')")
    for position, (before, after) in enumerate(zip(old.sums, version.sums, strict=False)):
        if before == after:
            lines.append(after.code("carry"))
        else:
            conversions += [f"amount = old.read{position}()", after.code("init"), after.code("add")]
    conversions += [f"amount = {BONUS}", version.sums[0].code("add")]
    conversions += [each.code("drop") for each in old.sums]
    if version.number % 2:
        return _block("def migrate(self, old)", *lines, *conversions)
    helper = _block("def _convert(self, old)", *conversions)
    return helper + "\n" + _block("def migrate(self, old)", *lines, "self._convert(old)")


def _numbered(template, count):
    return [template.format(number) for number in range(count)]


def _block(header, *statements):
    return f"{header}:\n" + indent("\n".join(filter(None, statements)), "    ")
