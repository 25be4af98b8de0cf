"""Decide which tests a mutant meets, and whether one of them catches it."""

from collections import Counter, defaultdict
from typing import NamedTuple

from .copies import Copy, Result, slowdown
from .selection import PINNED


class Verdict(NamedTuple):
    outcome: str
    detail: str = ""


class Judge:
    """The judge of one file's mutants. Threads may share it, if each has its own copy of the project.

    Args:
        original: The file's source.
        results: The tests that have run with the probes, beginning with the likeliest.
        hits: What the probes have recorded.
        seconds: The time for the tests of one mutant.
    """

    def __init__(
        self, original: str, results: dict[str, Result], hits: list[tuple[int, bool, str]], seconds: float
    ) -> None:
        self._original, self._seconds = original, seconds
        self.durations = {
            test: seconds
            for test, (outcome, seconds) in results.items()
            if outcome == "passed" and not test.startswith(PINNED)
        }
        self._reaching: defaultdict[int, set[str]] = defaultdict(set)
        self._differing: defaultdict[int, set[str]] = defaultdict(set)
        for number, differs, test in hits:
            tests = self.durations.keys() & {test} if test else self.durations.keys()
            self._reaching[number].update(tests)
            self._differing[number].update(tests if differs else ())
        self._passes_alone: dict[str, bool] = {}

    def judge(self, copy: Copy, number: int, source: str) -> Verdict:
        """Return the verdict on the mutant with the probe ``number``, whose text is ``source``."""
        if not (reaching := self._reaching[number]):
            return Verdict("never run")
        if not (differing := self._differing[number]):
            return Verdict("survived", f"it makes no difference in these tests:{_by_file(reaching)}")
        tests, met = self._likeliest(differing), set[str]()
        while tests:
            results = copy.run(source, tests)
            met |= {test for test, result in results.items() if result.outcome == "passed"}
            test, (outcome, _) = results.popitem()
            if outcome in ("passed", "skipped"):
                break
            if self._is_reliable(copy, test):
                return Verdict("caught", f"{test} {outcome}")
            tests = {each: tests[each] for each in tests if each != test and each not in met}
        count = f"{len(met)} of the {len(differing)}"
        return Verdict("survived", f"it passed {count} tests in which it makes a difference:{_by_file(met)}")

    def _likeliest(self, tests: set[str]) -> dict[str, float]:
        """Return those of ``tests`` that fit in the time, beginning with any that has caught a mutant."""
        costs, cases, files = {}, Counter[str](), dict[str, int]()
        for test in filter(tests.__contains__, self.durations):
            rank = files.setdefault(test.partition("::")[0], len(files))
            cases[function := test.partition("[")[0]] += 1  # A further case of a function adds little.
            costs[test] = (self.durations[test] + 0.05) * (rank + 3) * cases[function]
        chosen, left = {}, self._seconds * slowdown()
        for test in sorted(costs, key=lambda test: (not self._passes_alone.get(test), costs[test])):
            if left > 0 and self._passes_alone.get(test, True):
                chosen[test] = self.durations[test]
                left -= chosen[test]
        return chosen

    def _is_reliable(self, copy: Copy, test: str) -> bool:
        if test not in self._passes_alone:
            result = copy.run(self._original, {test: self.durations[test]})[test]
            self._passes_alone[test] = result.outcome == "passed"
        return self._passes_alone[test]


def _by_file(tests: set[str]) -> str:
    files = Counter(test.partition("::")[0] for test in sorted(tests))
    return "".join(f"\n      {count:4} in {file}" for file, count in files.most_common())
