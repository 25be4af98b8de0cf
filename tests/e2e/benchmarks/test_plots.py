"""Tests for the data in each plot."""

from benchmarks import plots, tables
from benchmarks.plan import LOAD, Group, failover, scaling, sizes
from benchmarks.results import Session
from benchmarks.subjects import PYRAFT_TCP, SUBJECTS_BY_NAME

GO = SUBJECTS_BY_NAME["hashicorp-boltdb-tcp"]
SUBJECTS = [PYRAFT_TCP, GO]


class Axes:
    """A stand-in for matplotlib axes that records lines and boxes."""

    def __init__(self) -> None:
        self.lines: dict[str, tuple[list[float], list[float]]] = {}
        self.boxes: list[list[float]] = []

    def plot(self, x, y, *, label, **_):
        self.lines[label] = (list(x), list(y))

    def boxplot(self, data, **_):
        self.boxes = data

    def get_legend_handles_labels(self):
        return list(self.lines), list(self.lines)

    def __getattr__(self, name):
        return lambda *_, **__: None  # ignore titles, scales and other styling


def drawn(plot_name, groups, sessions):
    axes = Axes()
    has_data = plots.PLOTS[plot_name](axes, groups, tables.collect_values(groups, sessions))
    return has_data, axes


def session(test_group, subject, **metrics):
    return Session(test_group.name, subject.name, 0, test_group.digest(), metrics)


def load():
    return Group("load", SUBJECTS, 3, LOAD)


def test_throughput_plot_has_line_per_subject_and_for_asyncio_tasks():
    test_group = load()
    found = [
        session(
            test_group, PYRAFT_TCP, **{"clients-16": {"per_second": 5.0}, "tasks-1024": {"per_second": 9.0}}
        ),
        session(test_group, GO, **{"clients-16": {"per_second": 4.0}, "clients-64": {"per_second": 8.0}}),
    ]

    has_data, axes = drawn("throughput-over-clients", [test_group], found)

    assert has_data
    assert axes.lines == {
        PYRAFT_TCP.title: ([16.0], [5.0]),
        f"{PYRAFT_TCP.title}, asyncio tasks": ([1024.0], [9.0]),
        GO.title: ([16.0, 64.0], [4.0, 8.0]),
    }


def test_latency_is_plotted_against_throughput_of_same_case():
    test_group = load()
    found = [session(test_group, GO, **{"clients-16": {"per_second": 4000.0, "p50_us": 2500.0}})]

    _, axes = drawn("latency-over-load", [test_group], found)

    assert axes.lines == {GO.title: ([4000.0], [2.5])}


def test_scaling_plot_uses_peak_throughput_per_cluster_size():
    groups = scaling(SUBJECTS, (3, 5), 3)
    found = [
        session(
            test_group,
            GO,
            one={"per_second": 1.0},
            **{"clients-256": {"per_second": 100.0 / test_group.servers}},
        )
        for test_group in groups
    ]

    _, axes = drawn("scaling-with-servers", groups, found)

    assert axes.lines == {GO.title: ([3.0, 5.0], [100.0 / 3, 20.0])}


def test_size_plot_shows_megabytes_per_second():
    test_group = Group("sizes", SUBJECTS, 3, sizes())
    found = [session(test_group, GO, **{"outstanding-1024b": {"per_second": 2000.0}})]

    _, axes = drawn("scaling-with-size", [test_group], found)

    assert axes.lines == {GO.title: ([1024.0], [2.048])}


def test_failover_plot_has_box_per_measured_subject():
    test_group = failover(1)
    found = [session(test_group, GO, **{"failover-0": {"seconds": 1.5}, "failover-1": {"seconds": 2.0}})]

    has_data, axes = drawn("failover", [test_group], found)

    assert has_data
    assert axes.boxes == [[1.5, 2.0]]


def test_plots_without_data_are_skipped():
    for plot_name in plots.PLOTS:
        assert not drawn(plot_name, [load(), failover(1), *scaling(SUBJECTS, (3,), 3)], [])[0]
