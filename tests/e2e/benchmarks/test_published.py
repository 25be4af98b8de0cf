"""The ratios to hashicorp/raft that the README shows."""

from benchmarks import plan, published


def test_a_ratio_above_one_means_that_pyraft_beats_the_fastest_peer():
    group = plan.published()[0]
    grpc, _, slow_peer, fast_peer, *_ = group.subjects
    figures = [
        (plan.ONE, {grpc: 400, slow_peer: 800, fast_peer: 200}),
        (plan.PEAK[0], {grpc: 30_000, slow_peer: 20_000, fast_peer: 1}),
        (plan.PEAK[1], {grpc: 10_000, slow_peer: 1, fast_peer: 15_000}),
    ]
    values = {
        (group.name, case.name, subject.name, case.figure): {0: value}
        for case, each in figures
        for subject, value in each.items()
    }

    rows = [line.split("|") for line in published.report([group], values).split("\n\n")[1].splitlines()[2:]]

    assert [row[2].strip() for row in rows] == ["0.50", "Not measured", "Not measured", "1.50"]
