"""Assess the health of a cluster from its members' reports. The functions in this module are pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import median_low
from typing import Any, NamedTuple

from ..._addresses import display_name
from ...core.state.problems import describe_peer_error

HEALTHY, DEGRADED, DOWN = "well", "ill", "down"
"""The health states: healthy, degraded but still accepting writes, and unable to accept writes."""

_MAX_CLOCK_OFFSET = 5.0
"""The clock offset in seconds that is reported. Responses time out after one second, which bounds the
measurement error.
"""
_MAX_LAG = 1000
"""The lag in entries that is reported, unless two seconds of traffic is more. A healthy follower lags by a
few batches.
"""

_SLOW_SECONDS = 0.2
"""The log write time or scheduling delay in seconds that counts as slow. Healthy machines need a hundredth of
this.
"""

MemberReport = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Health:
    """The health summary of a cluster. The field names are JSON keys."""

    state: str
    headline: str
    wrong: list[str]
    leader: str | None
    term: int
    ill: list[str]
    """The members that respond but have a problem that they do not report themselves."""

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)


class _Report(NamedTuple):
    """A problem that members report, and the id of the peer if the problem is that it is unreachable."""

    text: str
    unreachable: str | None


def assess(
    asked: str,
    members: Sequence[MemberReport],
    own_problems: Sequence[str],
    rate: float = 0.0,
    own_unreachable: Mapping[str, str] | None = None,
) -> Health:
    """Assess the health of the cluster as seen from one server.

    Args:
        asked: The id of the server that collected the reports.
        members: The latest report of each member. Its ``answers`` field is None if the member has not been
            polled yet or does not support status reports, like a hashicorp/raft server.
        own_problems: The problems of the server ``asked``, which may not be a member.
        rate: The recent number of commands per second.
        own_unreachable: The ``unreachable`` field of the server ``asked``.
    """
    responding = [one for one in members if one["answers"]]
    voters = [one for one in members if one["suffrage"] == "voter"]
    reachable, needed = sum(bool(one["answers"]) for one in voters), len(voters) // 2 + 1
    unknown = sum(one["answers"] is None for one in voters)
    leader = _leader(members, responding)
    term = max((int(one.get("term", 0)) for one in responding), default=0)
    is_member = any(one["id"] == asked for one in members)
    own = {"id": asked, "problems": own_problems, "unreachable": own_unreachable or {}}
    reports = [
        *_reported_problems(None, [] if is_member else [own], members),
        *_reported_problems(leader, responding, members),
    ]
    unreachable = {report.unreachable for report in reports}
    max_lag = max(_MAX_LAG, 2 * rate)
    about = {one["id"]: _derived_problems(one, leader, one["id"] in unreachable, max_lag) for one in members}
    for id, text in _clock_warnings(responding):
        about[id].append(text)
    # A member that responds but is too slow to keep up is not also listed as unreachable.
    slow = {one["id"] for one in responding if about[one["id"]] and _why_slow(one)}
    problems = [report.text for report in reports if report.unreachable not in slow]
    problems += [text for texts in about.values() for text in texts]
    degraded = [one["id"] for one in responding if about[one["id"]]]
    problems += _token_warnings(asked, responding)
    problems += _loopback_warnings(members)
    is_only_upgrade = not problems
    problems += _version_warnings(responding)
    if not members:
        return Health(
            DOWN, f"{display_name(asked)} is not part of a cluster yet", problems, None, term, degraded
        )
    if reachable + unknown < needed:
        headline = (
            f"No quorum: {reachable} of {_count(len(voters), 'voter')} {'is' if reachable == 1 else 'are'} "
            f"reachable from {display_name(asked)}, and {needed} are required. Writes are unavailable"
        )
        advice = (
            f"If another member reports a leader, only {display_name(asked)} is partitioned. Otherwise, restart or "
            "reconnect the unreachable members"
        )
        return Health(DOWN, headline, [advice, *problems], None, term, degraded)
    if leader is None:
        return Health(DOWN, _no_leader_headline(responding), problems, None, term, degraded)
    unresponsive = sum(one["answers"] is False for one in members)
    headline = f"{display_name(leader['id'])} is the leader"
    if unresponsive:
        headline += f", and {unresponsive} of {len(members)} members {'is' if unresponsive == 1 else 'are'} unreachable"
    elif problems:
        headline += ", and an upgrade is in progress" if is_only_upgrade else ", and the cluster is degraded"
    elif any(one["answers"] is None for one in members):
        headline += ", and no problems are reported"
    elif len(members) > 1:
        headline += f", and all {len(members)} members are healthy"
    else:
        headline += " and the only member"
    return Health(DEGRADED if problems else HEALTHY, headline, problems, str(leader["id"]), term, degraded)


def _leader(members: Iterable[MemberReport], answering: Iterable[MemberReport]) -> MemberReport | None:
    """Return the leader of the highest term. A partitioned former leader may still report itself as the
    leader.
    """
    leaders = [one for one in answering if one.get("role") == "leader"]
    latest = max(leaders, key=_term, default=None)
    latest_report = max((one for one in answering if one.get("leader")), key=_term, default=None)
    if latest_report is None or (latest is not None and _term(latest) >= _term(latest_report)):
        return latest
    return next(
        (one for one in members if one["id"] == latest_report["leader"] and one["answers"] is None), latest
    )


def _term(member: MemberReport) -> int:
    return int(member.get("term", 0))


def _no_leader_headline(answering: Iterable[MemberReport]) -> str:
    led = {str(one["leader"]) for one in answering if one.get("leader")}
    if led:
        return (
            f"The leader {display_name(min(led))} is unreachable: commands wait until the other members elect "
            "a new leader"
        )
    return "No leader: commands wait until the election completes"


def _reported_problems(
    leader: MemberReport | None, answering: Sequence[MemberReport], members: Sequence[MemberReport]
) -> list[_Report]:
    """Return the members' own problem reports, the leader's first, merging those that several members share."""
    reporters = sorted(answering, key=lambda one: one is not leader)
    found: dict[str, tuple[_Report, list[str]]] = {}
    for reporter in reporters:
        for text in reporter.get("problems", ()):
            report = _Report(text, _unreachable_peer(reporter, text, members))
            found.setdefault(_without_durations(text), (report, []))[1].append(display_name(reporter["id"]))
    return [report._replace(text=f"{', '.join(ids)}: {report.text}") for report, ids in found.values()]


def _without_durations(text: str) -> str:
    """Remove the durations from a problem, because they differ between members and over time."""
    return re.sub(r"\d+ s\b", "", text)


def _unreachable_peer(reporter: MemberReport, text: str, members: Sequence[MemberReport]) -> str | None:
    """Return the id of the peer that the problem ``text`` reports as unreachable, or None."""
    if "unreachable" in reporter:
        problem = _without_durations(text)
        ids = (id for id, entry in reporter["unreachable"].items() if _without_durations(entry) == problem)
    else:  # Older versions send only the text, with this phrase.
        ids = (
            one["id"]
            for one in members
            if f"{display_name(one['id'])} at {display_name(one['address'])} is missing" in text
        )
    return next(ids, None)


def _derived_problems(
    member: MemberReport, leader: MemberReport | None, is_reported_unreachable: bool, max_lag: float
) -> list[str]:
    """Return the problems of a member that show only in comparison with the others, or in its metrics."""
    id, place = display_name(member["id"]), _member_label(member)
    if member["answers"] is False:
        why = describe_peer_error(member.get("error", ""), member["id"], member["address"])
        return [] if is_reported_unreachable else [f"{place} is unreachable: {why}"]
    if not member["answers"] or "commit_index" not in member:
        return []
    found = []
    if member.get("failure"):
        found.append(f"{id} shut down after a failure: {member['failure']}")
    if leader is not None and "commit_index" in leader and member is not leader:
        behind = int(leader["commit_index"]) - int(member["last_index"])
        if behind > max_lag:
            how = leader.get("peers", {}).get(member["id"], {}).get("state")
            reason = "it is receiving a snapshot" if how == "snapshot" else _why_slow(member)
            reason = reason or "its network connection is slow, or it has just restarted or reconnected"
            found.append(f"{id} is {behind:,} entries behind: {reason}")
        elif is_reported_unreachable and (reason := _why_slow(member)):
            found.append(f"{id} is reachable but cannot keep up: {reason}")
    unapplied = int(member["commit_index"]) - int(member["applied_index"])
    if unapplied > max_lag:
        found.append(f"{id} has {unapplied:,} committed entries left to apply: its state machine is slow")
    return found


def _member_label(member: MemberReport) -> str:
    return f"{display_name(member['id'])} ({display_name(member['address'])})"


def _why_slow(member: MemberReport) -> str | None:
    """Return the reason why the member is slow according to its own metrics, or None."""
    write, late = float(member.get("write") or 0.0), float(member.get("late") or 0.0)
    if write > _SLOW_SECONDS and write >= late:
        return f"its disk is slow (the latest write took {write:.1f} s)"
    if late > _SLOW_SECONDS:
        return f"it is short of CPU time (its main thread woke up {late:.1f} s late)"
    return None


def _clock_warnings(answering: Iterable[MemberReport]) -> Iterator[tuple[str, str]]:
    """Yield the id and a warning for each member whose clock differs from the median."""
    ahead = {one["id"]: float(one["clock_ahead"]) for one in answering if "clock_ahead" in one}
    usual = median_low(ahead.values()) if ahead else 0.0
    for id, seconds in ahead.items():
        off = seconds - usual
        if abs(off) > _MAX_CLOCK_OFFSET:
            how = f"{duration(abs(off))} {'ahead of' if off > 0 else 'behind'}"
            yield (
                id,
                f"the clock of {display_name(id)} is {how} the other members' clocks. Correct it, because "
                "certificate validation and log timestamps depend on it",
            )


def _loopback_warnings(members: Sequence[MemberReport]) -> Iterator[str]:
    """Yield a warning for each member with a loopback address in a cluster that spans machines.

    A cluster that started with one member may still have that member's default address. While that member is
    the leader, it opens all connections, so the mistake goes unnoticed until another member is elected.
    """
    loopback = [one for one in members if is_loopback(str(one["address"]).rpartition(":")[0])]
    for one in loopback if len(loopback) < len(members) else ():
        yield (
            f"{_member_label(one)} has a loopback address, so a leader on another machine cannot reach it. Restart "
            "it with an address that all members can reach, and run `pyraft members move "
            f"{display_name(one['id'])} HOST:PORT`"
        )


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is a loopback name or address."""
    return host == "localhost" or host.startswith("127.") or host in ("::1", "[::1]")


def _token_warnings(asked: str, answering: Iterable[MemberReport]) -> Iterator[str]:
    others = [display_name(one["id"]) for one in answering if one.get("same_tokens") is False]
    same = [display_name(one["id"]) for one in answering if one.get("same_tokens") or one["id"] == asked]
    if others:
        few, many = sorted((others, same), key=len)
        yield (
            f"the tokens of {_join_ids(few)} differ from those of {_join_ids(many)}, so a client may be "
            "accepted by one member and rejected by another. Copy the same token file to all members; they "
            "reload it without a restart"
        )


def _version_warnings(answering: Iterable[MemberReport]) -> Iterator[str]:
    members: dict[str, list[str]] = {}
    for one in answering:
        if one.get("version"):
            members.setdefault(one["version"], []).append(display_name(one["id"]))
    if len(members) > 1:
        runs = "; ".join(f"{_join_ids(ids)}: {version}" for version, ids in sorted(members.items()))
        yield (
            f"members run different versions ({runs}). The versions are compatible; upgrade the next "
            "member once all are up"
        )


def _join_ids(ids: Sequence[str]) -> str:
    """Join ids as in "n1, n2 and n3"."""
    return " and ".join(filter(None, [", ".join(ids[:-1]), ids[-1]]))


def duration(seconds: float) -> str:
    """Format a duration for display, such as "90 seconds" or "5 days"."""
    for name, unit in (("days", 86_400), ("hours", 3_600), ("minutes", 60)):
        if seconds >= 2 * unit:
            return f"{seconds / unit:,.0f} {name}"
    return f"{seconds:.0f} seconds"


def _count(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"
