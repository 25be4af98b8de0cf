"""Says in plain words how a cluster is, out of what its members say.  Values in, sentences out."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import median_low
from typing import Any

from ..._addresses import shown
from ...core.state.problems import in_plain_words

WELL, ILL, DOWN = "well", "ill", "down"
"""All is well; it works, and somebody should look; nothing can be written."""

_CLOCKS_DIFFER = 5.0
"""Seconds.  Answers come within one, or not at all."""
_FAR_BEHIND = 1000
"""Entries, or those of two seconds if that is more.  A healthy follower is a few batches behind."""

_SLOW = 0.2
"""Seconds for one write, or until a thread runs.  Healthy machines take a hundredth of that."""

Member = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Verdict:
    """What people read first."""

    state: str
    headline: str
    wrong: list[str]
    leader: str | None
    term: int
    ill: list[str]
    """Members that answer, and have something that they do not complain of themselves."""

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)


def judge(asked: str, members: Sequence[Member], own_problems: Sequence[str], rate: float = 0.0) -> Verdict:
    """How the cluster is, as the member ``asked`` sees it.

    Args:
        members: what each said last, with ``answers``: None = it was not heard yet, or is of a kind that says
            nothing of itself, as servers of hashicorp/raft are.
        own_problems: of the one that is asked, which may be no member.
        rate: commands a second, lately.
    """
    answering = [one for one in members if one["answers"]]
    voters = [one for one in members if one["suffrage"] == "voter"]
    there, needed = sum(bool(one["answers"]) for one in voters), len(voters) // 2 + 1
    unheard = sum(one["answers"] is None for one in voters)
    leader = _leader(members, answering)
    term = max((int(one.get("term", 0)) for one in answering), default=0)
    is_member = any(one["id"] == asked for one in members)
    wrong = [] if is_member else [f"{shown(asked)}: {text}" for text in own_problems]
    wrong += _complaints(leader, answering)
    about = {one["id"]: _about(one, leader, wrong, max(_FAR_BEHIND, 2 * rate)) for one in members}
    for id, text in _wrong_clocks(answering):
        about[id].append(text)
    slow = [_place(one) for one in answering if about[one["id"]] and _why_slow(one)]
    wrong = [text for text in wrong if not any(f"{place} is missing" in text for place in slow)]
    wrong += [text for texts in about.values() for text in texts]
    ill = [one["id"] for one in answering if about[one["id"]]]
    wrong += _different_tokens(asked, answering)
    wrong += _addresses_of_one_machine(members)
    is_upgrade_all = not wrong
    wrong += _different_versions(answering)
    if not members:
        return Verdict(DOWN, f"{shown(asked)} belongs to no cluster yet", wrong, None, term, ill)
    if there + unheard < needed:
        headline = (
            f"No majority: {there} of {_count(len(voters), 'voter')} "
            f"{'answers' if there == 1 else 'answer'} {shown(asked)}, and {needed} are needed. Nothing can be written"
        )
        advice = (
            f"If another member says that somebody leads, only {shown(asked)} is cut off; else "
            f"bring the others back"
        )
        return Verdict(DOWN, headline, [advice, *wrong], None, term, ill)
    if leader is None:
        return Verdict(DOWN, _why_nobody_leads(answering), wrong, None, term, ill)
    silent = sum(one["answers"] is False for one in members)
    headline = f"{shown(leader['id'])} leads"
    if silent:
        headline += (
            f", and {_count(silent, 'member')} of {len(members)} {'does' if silent == 1 else 'do'} not answer"
        )
    elif wrong:
        headline += ", and an upgrade is not finished" if is_upgrade_all else ", and something is wrong"
    elif any(one["answers"] is None for one in members):
        headline += ", and nobody complains"
    elif len(members) > 1:
        headline += f", and all {len(members)} members are well"
    else:
        headline += ", and is alone"
    return Verdict(ILL if wrong else WELL, headline, wrong, str(leader["id"]), term, ill)


def _leader(members: Iterable[Member], answering: Iterable[Member]) -> Member | None:
    """Who leads the latest term: an old leader that is cut off may not know yet that it is over."""
    leaders = [one for one in answering if one.get("role") == "leader"]
    latest = max(leaders, key=_term, default=None)
    told = max((one for one in answering if one.get("leader")), key=_term, default=None)
    if told is None or (latest is not None and _term(latest) >= _term(told)):
        return latest
    return next((one for one in members if one["id"] == told["leader"] and one["answers"] is None), latest)


def _term(member: Member) -> int:
    return int(member.get("term", 0))


def _why_nobody_leads(answering: Iterable[Member]) -> str:
    led = {str(one["leader"]) for one in answering if one.get("leader")}
    if led:
        return f"{shown(min(led))} led and does not answer: the others elect a new leader soon, and commands wait"
    return "Nobody leads: an election is under way, and commands wait"


def _complaints(leader: Member | None, answering: Sequence[Member]) -> list[str]:
    """What the members say themselves, the leader first; what several say, once."""
    speakers = sorted(answering, key=lambda one: one is not leader)
    found: dict[str, tuple[str, list[str]]] = {}
    for speaker in speakers:
        for text in speaker.get("problems", ()):
            key = re.sub(r"\d+ s\b", "", text)  # each has counted its own seconds
            found.setdefault(key, (text, []))[1].append(shown(speaker["id"]))
    return [f"{', '.join(who)}: {text}" for text, who in found.values()]


def _about(member: Member, leader: Member | None, said: Sequence[str], far: float) -> list[str]:
    """What nobody says of himself."""
    id, place = shown(member["id"]), _place(member)
    is_said = any(f"{place} is missing" in text for text in said)
    if member["answers"] is False:
        why = in_plain_words(member.get("error", ""), member["id"], member["address"])
        return [] if is_said else [f"{place} does not answer: {why}"]
    if not member["answers"] or "commit_index" not in member:
        return []
    found = []
    if member.get("failure"):
        found.append(f"{id} has stopped by itself: {member['failure']}")
    if leader is not None and "commit_index" in leader and member is not leader:
        behind = int(leader["commit_index"]) - int(member["last_index"])
        if behind > far:
            how = leader.get("peers", {}).get(member["id"], {}).get("state")
            reason = "a snapshot is on its way to it" if how == "snapshot" else _why_slow(member)
            reason = reason or "the way to it is slow, or it has just come back"
            found.append(f"{id} lacks the latest {behind:,} entries: {reason}")
        elif is_said and (reason := _why_slow(member)):
            found.append(f"{id} is there, and cannot keep up: {reason}")
    unapplied = int(member["commit_index"]) - int(member["applied_index"])
    if unapplied > far:
        found.append(f"{id} has {unapplied:,} commands still to apply: its state machine is slow")
    return found


def _place(member: Member) -> str:
    return f"{shown(member['id'])} at {shown(member['address'])}"


def _why_slow(member: Member) -> str | None:
    """What its own numbers say."""
    write, late = float(member.get("write") or 0.0), float(member.get("late") or 0.0)
    if write > _SLOW and write >= late:
        return f"its disk is slow, and has taken {write:.1f} s for the latest write"
    if late > _SLOW:
        return f"its machine has too little processor time, and let it wake {late:.1f} s late"
    return None


def _wrong_clocks(answering: Iterable[Member]) -> Iterator[tuple[str, str]]:
    """Whose clock differs from those of most others."""
    ahead = {one["id"]: float(one["clock_ahead"]) for one in answering if "clock_ahead" in one}
    usual = median_low(ahead.values()) if ahead else 0.0
    for id, seconds in ahead.items():
        off = seconds - usual
        if abs(off) > _CLOCKS_DIFFER:
            how = f"{duration(abs(off))} {'ahead of' if off > 0 else 'behind'}"
            yield (
                id,
                f"the clock of {shown(id)} is {how} the others': set it. Certificates and times in logs go by it",
            )


def _addresses_of_one_machine(members: Sequence[Member]) -> Iterator[str]:
    """A cluster that began alone may have the address that is there without one being given.

    Its first member calls the others, and nobody misses anything until one of them leads.
    """
    there = [one for one in members if is_of_this_machine(str(one["address"]).rpartition(":")[0])]
    for one in there if len(there) < len(members) else ():
        yield (
            f"{_place(one)} can be called on its own machine only, so no member elsewhere can lead it: start it with "
            f"an address that all can call, and say `pyraft members move {shown(one['id'])} HOST:PORT`"
        )


def is_of_this_machine(host: str) -> bool:
    """Whether ``host`` means whoever asks."""
    return host == "localhost" or host.startswith("127.") or host in ("::1", "[::1]")


def _different_tokens(asked: str, answering: Iterable[Member]) -> Iterator[str]:
    others = [shown(one["id"]) for one in answering if one.get("same_tokens") is False]
    same = [shown(one["id"]) for one in answering if one.get("same_tokens") or one["id"] == asked]
    if others:
        few, many = sorted((others, same), key=len)
        yield (
            f"the tokens of {_all_of(few)} are not those of {_all_of(many)}, so one lets in whom another refuses: put "
            f"the same file on all members, which take it without a restart"
        )


def _different_versions(answering: Iterable[Member]) -> Iterator[str]:
    members: dict[str, list[str]] = {}
    for one in answering:
        if one.get("version"):
            members.setdefault(one["version"], []).append(shown(one["id"]))
    if len(members) > 1:
        runs = "; ".join(f"{_all_of(ids)}: {version}" for version, ids in sorted(members.items()))
        yield f"members run different versions ({runs}), which work together: take the next one once all are up"


def _all_of(ids: Sequence[str]) -> str:
    """ "n1", "n1 and n2", "n1, n2 and n3"."""
    return " and ".join(filter(None, [", ".join(ids[:-1]), ids[-1]]))


def duration(seconds: float) -> str:
    """For people: "90 seconds", "5 days"."""
    for name, unit in (("days", 86_400), ("hours", 3_600), ("minutes", 60)):
        if seconds >= 2 * unit:
            return f"{seconds / unit:,.0f} {name}"
    return f"{seconds:.0f} seconds"


def _count(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"
