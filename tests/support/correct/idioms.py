"""Ordinary ways to keep a sum in a state machine, as templates of source code."""

from typing import NamedTuple


class Idiom(NamedTuple):
    """The code for one sum. ``$x`` is a name of its own, and ``$other`` is or was the name of another sum.

    Attributes:
        add: The statements that add ``amount``.
        read: An expression for the sum, which changes nothing. In SQLite, ``db`` is the connection.
        init, body, module: The statements for ``__init__``, the class body and the module.
        carry: The statements with which ``migrate`` copies what the class does not define.
        drop: Those with which it confirms that it drops a cache.
    """

    add: str
    read: str = "self.$x"
    init: str = ""
    body: str = ""
    module: str = ""
    carry: str = ""
    drop: str = ""


IN_MEMORY = {
    "+=": Idiom("self.$x += amount", init="self.$x = 0"),
    "+= of another type": Idiom("self.$x += Decimal(amount)", "int(self.$x)", "self.$x = 0"),
    "class default": Idiom("self.$x += amount", body="$x = 0"),
    "None at first": Idiom("self.$x = (self.$x or 0) + amount", "self.$x or 0", "self.$x = None"),
    "setattr": Idiom(
        "name = f'${x}_slot{amount % 2}'\nsetattr(self, name, getattr(self, name, 0) + amount)",
        "sum(getattr(self, f'${x}_slot{slot}', 0) for slot in range(2))",
        carry="for name in [f'${x}_slot{slot}' for slot in range(2)]:\n"
        "    setattr(self, name, getattr(old, name, 0))",
    ),
    "helper method": Idiom(
        "self._append_$x(amount)",
        "sum(self.$x)",
        "self._clear_$x()",
        "def _clear_$x(self):\n    self.$x = []\ndef _append_$x(self, amount):\n    self.$x.append(amount)",
    ),
    "helper function": Idiom(
        "increase_$x(self, amount)",
        "getattr(self, '$x', 0)",
        module="def increase_$x(owner, amount):\n    owner.$x = getattr(owner, '$x', 0) + amount",
        carry="self.$x = getattr(old, '$x', 0)",
    ),
    "property": Idiom(
        "self.$x += amount",
        init="self._$x = 0",
        body="@property\ndef $x(self):\n    return self._$x\n"
        "@$x.setter\ndef $x(self, value):\n    self._$x = value",
    ),
    "lazy attribute": Idiom(
        "if not hasattr(self, '$x'):\n    self.$x = []\nself.$x.append(amount)",
        "sum(getattr(self, '$x', []))",
        carry="if hasattr(old, '$x'):\n    self.$x = old.$x",
    ),
    # A migration drops the next two caches, and the next command rebuilds them.
    "lazy cache": Idiom(
        "self.$x.append(amount)\ntry:\n    self.${x}_cache += amount\n"
        "except AttributeError:\n    self.${x}_cache = sum(self.$x)",
        "getattr(self, '${x}_cache', sum(self.$x))",
        "self.$x = []",
        drop="del old.${x}_cache",
    ),
    "lazy cache in a helper": Idiom(
        "self._build_$x()\nself.${x}_seen.add(amount)\nself.$x.append(amount)",
        "sum(self.$x)",
        "self.$x = []",
        "def _build_$x(self):\n    if '${x}_seen' not in vars(self):\n        self.${x}_seen = set(self.$x)",
        drop="del old.${x}_seen",
    ),
    "field of another object": Idiom(
        "line = Line_$x()\nline.$other = amount\nself.${x}_lines.append(line)",
        "sum(line.$other for line in self.${x}_lines)",
        "self.${x}_lines = []",
        "${x}_lines: list[Line_$x]",
        "@dataclass\nclass Line_$x:\n    $other: int = 0",
    ),
    "key of a dict": Idiom("self.$x['$other'] += amount", "self.$x['$other']", "self.$x = {'$other': 0}"),
}

SCHEMA = "CREATE TABLE entries (name TEXT, amount INTEGER)"
_INSERT = "self.db.execute('INSERT INTO entries (name, amount) VALUES (?, ?)', ('$x', amount))"
_SELECT = "sum(row[0] for row in db.execute('SELECT amount FROM entries WHERE name = ?', ['$x']))"

IN_SQLITE = {
    "SQL": Idiom(_INSERT, _SELECT),
    "SQL in a helper": Idiom(
        "self._insert_$x(amount)", _SELECT, body=f"def _insert_$x(self, amount):\n    {_INSERT}"
    ),
}
