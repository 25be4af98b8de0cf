"""Correct classes, written as applications write them, start as they are or with one line, and keep their snapshots."""

import io
import re
from textwrap import dedent

import pytest

from pyraft import ConfigError
from pyraft._fsm.capabilities import capabilities_of
from tests.support.class_shapes import define, steps, used

COUNTER = (
    "from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram\nR = CollectorRegistry()"
)
ORDER = """
from pydantic import BaseModel, Field, PrivateAttr, TypeAdapter, computed_field, field_validator
class Order(BaseModel):
    units: int = Field(ge=0)
    tags: list[str] = []
"""


def case(before, body, step, types=""):
    parts = {"before": dedent(before) + "\n", "body": dedent(body), "step": dedent(step), "types": types}
    return parts | {"init": "self.orders = {}"}


WITHOUT_A_LINE = {
    "logger": case("", "log = logging.getLogger(__name__)", "self.log.debug('sold %d', n)"),
    "logger adapter": case(
        "", "log = logging.LoggerAdapter(logging.getLogger('a'), {})", "Shop.log.debug('sold')"
    ),
    "structlog": case("import structlog", "log = structlog.get_logger()", "self.log.bind(n=n).info('sold')"),
    "counter": case(COUNTER, "SOLD = Counter('sold', 'x', ['n'], registry=R)", "self.SOLD.labels(n).inc()"),
    "gauge and histogram": case(
        COUNTER,
        "METRICS = {'open': Gauge('open', 'x', registry=R), 'time': Histogram('time', 'x', registry=R)}",
        "with Shop.METRICS['time'].time():\n    self.METRICS['open'].set(n)",
    ),
    "opentelemetry": case(
        "from opentelemetry import metrics, trace",
        "tracer, sold = trace.get_tracer('a'), metrics.get_meter('a').create_counter('sold')",
        "with self.tracer.start_as_current_span('step'):\n    Shop.sold.add(n)",
    ),
    "patterns": case(
        "", "RULES = [re.compile('a+'), re.compile('b')]", "return any(r.match('a') for r in self.RULES)"
    ),
    "type adapter": case(
        ORDER,
        "PARSER = TypeAdapter(list[Order])",
        "self.orders[n] = self.PARSER.validate_python([{'units': n}])",
        "Order",
    ),
    "jinja": case(
        "import jinja2",
        "env = jinja2.Environment()\nMAIL = env.from_string('{{ n }}')",
        "self.orders[n] = self.MAIL.render(n=n) + self.env.from_string('!').render()",
    ),
    "string template": case(
        "import string", "TEXT = string.Template('$n')", "return self.TEXT.substitute(n=n)"
    ),
    "private attribute": case(
        ORDER + "    _seen: set = PrivateAttr(default_factory=set)",
        "",
        "self.orders.setdefault(0, Order(units=n))._seen.add(n)",
        "Order",
    ),
    "computed field": case(
        ORDER
        + "    @computed_field\n    @cached_property\n    def total(self) -> int:\n        return self.units * 3",
        "",
        "self.orders[n] = Order(units=n)\nreturn self.orders[n].total",
        "Order",
    ),
    "cached pattern": case(
        "@dataclass(frozen=True)\nclass Rule:\n    text: str\n    @cached_property\n    def regex(self):\n"
        "        return re.compile(self.text)",
        "",
        "self.orders[n] = Rule(str(n))\nreturn bool(self.orders[n].regex.match('1'))",
        "Rule",
    ),
    "settings": case(
        "from pathlib import Path\nfrom pydantic import BaseModel\nclass Settings(BaseModel):\n"
        "    root: Path = Path('/srv')\n    limit: int = 5",
        "settings = Settings()",
        "return min(n, self.settings.limit)",
    ),
    "attrs configuration": case(
        "import attrs\n@attrs.define\nclass Limits:\n    most: int = attrs.field(default=5)",
        "limits = Limits()",
        "return min(n, self.limits.most)",
    ),
    "attrs value": case(
        "import attrs\n@attrs.frozen\nclass Money:\n    cents: int\n    def add(self, n):\n"
        "        return Money(self.cents + n)",
        "FEE = Money(5)",
        "self.orders[n] = Shop.FEE.add(n)",
        "TypeCodec(Money, attrs.astuple, lambda parts: Money(*parts))",
    ),
    "lru_cache": case("", "@staticmethod\n@lru_cache\ndef tax(n):\n    return n // 5", "return self.tax(n)"),
    "cache of the queries": case(
        "import cachetools",
        "pages = cachetools.TTLCache(10, 60)\n@query\ndef read(self):\n    return self.pages.setdefault(1, 'page')",
        "self.orders[n] = n",
    ),
    "patterns of the queries": case(
        "",
        "_found = {}\n@query\ndef read(self):\n    return bool(self._found.setdefault('a', re.compile('a')))",
        "self.orders[n] = n",
    ),
    "strategies": case(
        "class Flat:\n    def __init__(self, fee):\n        self.fee = fee\n"
        "    def price(self, n):\n        return n + self.fee",
        "PLANS = {0: Flat(1), 1: Flat(2)}",
        "return self.PLANS[n % 2].price(n)",
    ),
    "transitions": case(
        "from types import MappingProxyType\nclass State(IntEnum):\n    NEW = 0\n    PAID = 1",
        "NEXT = MappingProxyType({State.NEW: {State.PAID}})",
        "self.orders[n] = min(self.NEXT[State.NEW])",
        "State",
    ),
    "decimal context": case(
        "import decimal",
        "MONEY, CENT = decimal.Context(prec=4), Decimal('0.01')",
        "self.orders[n] = self.MONEY.divide(n, 7)",
    ),
    "zone and lock": case(
        "from datetime import UTC, datetime",
        "ZONE, lock = UTC, threading.RLock()",
        "with self.lock:\n    self.orders[n] = datetime.fromtimestamp(n, self.ZONE)",
    ),
    "class variable": case("", "history: ClassVar[list] = []", "self.history.append(n)\nreturn self.history"),
    "listeners": case("", "listeners = [[].append]", "for listener in self.listeners:\n    listener(n)"),
    "defaults": case(
        "", "DEFAULTS = {'tags': ['new']}", "self.orders[n] = order = dict(Shop.DEFAULTS)\norder.update(n=n)"
    ),
}
WITH_A_LINE = {
    "rates": case("", "RATES = defaultdict(lambda: 5, {1: 7})", "return self.RATES[n]"),
    "cache of the commands": case(
        "import cachetools", "quotes = cachetools.LRUCache(2)", "return self.quotes.setdefault(n, n * 3)"
    ),
    "wake-up": case(
        "import queue",
        "changed, news = threading.Event(), queue.Queue()",
        "self.news.put(n)\nself.changed.set()",
    ),
    "lazy pattern": case(
        ORDER + "    def matches(self):\n        if not hasattr(self, '_regex'):\n"
        "            self._regex = re.compile(str(self.units))\n        return bool(self._regex.match('1'))",
        "",
        "self.orders[n] = Order(units=n)\nreturn self.orders[n].matches()",
        "Order",
    ),
}


def skip_without_packages(parts):
    for name in re.findall(r"^(?:import|from) (\w+)", parts["before"], re.MULTILINE):
        pytest.importorskip(name)


def check_snapshots(parts):
    shop = used(define(**parts), 1, 2)
    getattr(shop, "read", list)()
    snapshot, expected = shop.snapshot(), steps(shop, 3, 1)
    shop.snapshot()
    (restarted := define(**parts)()).restore(io.BytesIO(snapshot))
    assert steps(restarted, 3, 1) == expected
    assert restarted.digest()() == shop.digest()()


@pytest.mark.parametrize("name", WITHOUT_A_LINE)
def test_class_needs_no_declaration(name):
    skip_without_packages(WITHOUT_A_LINE[name])
    check_snapshots(WITHOUT_A_LINE[name])


@pytest.mark.parametrize("name", WITH_A_LINE)
def test_class_is_refused_at_the_start_and_the_printed_line_is_enough(name):
    skip_without_packages(parts := WITH_A_LINE[name])
    with pytest.raises(ConfigError) as refusal:
        capabilities_of(define(**parts)())
    (line,) = re.findall("`(.+?)`", str(refusal.value))
    check_snapshots(parts | {"body": f"{parts['body']}\n{line}"})
