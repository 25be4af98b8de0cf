"""Format the results of the plan ``published`` as the tables and the plot of the documentation."""

from collections.abc import Sequence
from pathlib import Path
from statistics import median

from .plan import ONE, PEAK, Case, Group, arrivals, clients, forwarded
from .subjects import Subject
from .tables import Values, failover_seconds, markdown

_ROWS = {
    "Median latency, one command at a time": [ONE],
    "Median latency, 1,000 random arrivals per second": [arrivals(1000)],
    "Commands per second, 64 blocking clients": [clients(64)],
    "Commands per second, best of 1,024 and 8,192 in flight": PEAK,
}
# These colors are legible on both light and dark backgrounds.
_INK = "#7d8590"
_COLORS = {"pyraft": "#2f81f7", "hashicorp": "#db6d28"}


def report(groups: Sequence[Group], values: Values) -> str:
    """Return the README's ratios, the figures of all subjects, and the tables of forwarded commands and arrivals."""
    parts = []
    if loads := _named(groups, "load"):
        lines = _load_lines(loads, values)
        for group in _named(groups, "failover"):
            kills = [failover_seconds(group, each, values) for each in loads[0].subjects]
            cells = [f"{median(seconds):.2f} s" if seconds else "Not measured" for seconds in kills]
            lines.append(["**Failover** after the leader's process is killed", *cells])
        ratios = markdown(_ratio_lines(loads, values))
        parts += ["### For the README", ratios, "### For the performance page", markdown(lines)]
        parts.append(markdown(_forwarded_lines(loads, values)))
    if found := _named(groups, "arrivals"):
        parts.append(markdown(_arrival_lines(found, values)))
    return "\n\n".join(parts)


def _ratio_lines(groups: Sequence[Group], values: Values) -> list[list[str]]:
    """Return pyraft's speed as a multiple of that of the fastest hashicorp/raft in each case."""
    columns = [(group, each) for group in groups for each in group.subjects if each.library == "pyraft"]
    lines = [["Speed", *(f"{_disk(group)}: {_title(each)}" for group, each in columns)]]
    for title, cases in _ROWS.items():
        cells = []
        for group, subject in columns:
            peers = [each for each in group.subjects if each.library != "pyraft"]
            own = _speed(values, group, cases, subject)
            best = max((_speed(values, group, cases, each) for each in peers), default=0)
            cells.append(f"{own / best:.2f}" if own and best else "Not measured")
        lines.append([title, *cells])
    return lines


def _speed(values: Values, group: Group, cases: Sequence[Case], subject: Subject) -> float:
    figure = max(_median(values, group, case, subject) for case in cases)
    return 1 / figure if figure and cases[0].figure != "per_second" else figure


def _load_lines(groups: Sequence[Group], values: Values) -> list[list[str]]:
    lines = [["", *map(_title, groups[0].subjects)]]
    for group in groups:
        lines.append([f"**{_disk(group)}**", *[""] * len(group.subjects)])
        for title, cases in _ROWS.items():
            best = [max(_median(values, group, case, each) for case in cases) for each in group.subjects]
            lines.append([title, *(_cell(value, cases[0]) for value in best)])
    return lines


def _forwarded_lines(groups: Sequence[Group], values: Values) -> list[list[str]]:
    subjects = [each for each in groups[0].subjects if each.library == "pyraft"]
    lines = [
        [
            "With `forward=True`",
            *(f"{_title(each)}, {at}" for each in subjects for at in ("leader", "follower")),
        ]
    ]
    for group in groups:
        lines.append([f"**{_disk(group)}**", *[""] * 2 * len(subjects)])
        for title, cases in _ROWS.items():
            roles = list(zip(*map(forwarded, cases), strict=True))
            best = [
                max(_median(values, group, case, each) for case in role)
                for each in subjects
                for role in roles
            ]
            lines.append([title, *(_cell(value, cases[0]) for value in best)])
    return lines


def _arrival_lines(groups: Sequence[Group], values: Values) -> list[list[str]]:
    case = arrivals(1000)
    lines = [["Median latency at 1,000 arrivals per second", *map(_title, groups[0].subjects), "Ratio"]]
    for group in groups:
        medians = [_median(values, group, case, each) for each in group.subjects]
        ratio = f"{medians[0] / medians[1]:.2f}" if len(medians) == 2 and all(medians) else "–"
        lines.append([_disk(group), *(_cell(value, case) for value in medians), ratio])
    return lines


def curves(groups: Sequence[Group], values: Values) -> list[tuple[Group, Subject, dict[int, float]]]:
    """Return the median latency in milliseconds by arrival rate, wherever several rates were measured."""
    found = []
    for group in _named(groups, "arrivals"):
        for subject in group.subjects:
            points = {
                case.arguments["rate"]: _median(values, group, case, subject) / 1000 for case in group.cases
            }
            if len(points) > 1 and all(points.values()):
                found.append((group, subject, points))
    return found


def plot(groups: Sequence[Group], values: Values, path: Path) -> str:
    """Draw ``curves`` as an SVG file, and return a message for the user."""
    found = curves(groups, values)
    if not found:
        return "no plot: it needs several arrival rates"
    try:
        from matplotlib import rc_context
        from matplotlib.figure import Figure
    except ImportError:
        return "no plot: run pip install -e '.[bench]', and then python -m benchmarks show published"
    inked = "text.color", "axes.labelcolor", "axes.edgecolor", "xtick.color", "ytick.color", "grid.color"
    with rc_context({**dict.fromkeys(inked, _INK), "svg.fonttype": "none", "svg.hashsalt": "pyraft"}):
        figure = Figure(figsize=(7, 4), layout="constrained")
        axes = figure.subplots()
        for group, subject, points in found:
            style = "o-" if subject.sync_delay_ms else "o--"
            label = f"{_title(subject)}: {_disk(group).lower()}"
            axes.semilogx(
                list(points), list(points.values()), style, color=_COLORS[subject.library], label=label
            )
            axes.set_xticks(list(points), [f"{rate:,}" for rate in points])
        axes.set(xlabel="Random arrivals per second", ylabel="Median latency, ms", ylim=(0, None))
        axes.minorticks_off()
        axes.grid(alpha=0.25)
        axes.legend(frameon=False, handlelength=3, loc="upper left", bbox_to_anchor=(0, -0.18))
        figure.savefig(path, transparent=True, metadata={"Date": None})
    return f"the plot is in {path}"


def _named(groups: Sequence[Group], prefix: str) -> list[Group]:
    return [group for group in groups if group.name.startswith(prefix)]


def _median(values: Values, group: Group, case: Case, subject: Subject) -> float:
    """Return the median of the rounds, or 0 if there are none."""
    return median(values.get((group.name, case.name, subject.name, case.figure), {}).values() or [0])


def _cell(value: float, case: Case) -> str:
    if not value:
        return "Not measured"
    return f"{round(value, -2):,.0f}" if case.figure == "per_second" else f"{value / 1000:.1f} ms"


def _title(subject: Subject) -> str:
    return subject.title.replace("Go,", "hashicorp/raft,").replace(" LMDB,", "").removesuffix(", tuned")


def _disk(group: Group) -> str:
    delay = group.subjects[0].sync_delay_ms
    return f"{delay:g} ms added to each sync" if delay else "Fast disk"
