"""Choose the members whose digests a verification can compare, although they run different releases.

Each member's response has a "digest" and a "schema", which names the layout of its state. Only digests with the same
schema are directly comparable. With ``Sessions``, "without_results" omits the stored results, and "without_sessions" is
the digest of the wrapped state machine alone. See docs/design/releases.md.

The response of a ``Replicated`` class also has a digest of each attribute under "attributes", and these flags as keys:

- "=" shows that the member lists its attributes, each as "=NAME".
- "+NAME" marks an attribute that the member's release has added, and that a log entry has changed.
- "~" shows that the member can hash its state without the order of its dicts.
"""

from collections.abc import Iterable
from itertools import combinations

from ..channels.channel import Message


def comparable_digests(responses: dict[str, Message]) -> dict[str, str]:
    """Return the digests of the largest group of members whose states have the same layout.

    A member with another layout is included only if its attributes contradict those of every member of the group.
    Equal common attributes do not prove that its whole state is right, so they must not end a refusal.
    """
    layouts = _layouts(responses)
    schemas = [*layouts.values()]
    common = max(schemas, key=schemas.count, default=None)
    group = {id: response for id, response in responses.items() if layouts[id] == common}
    if len({*schemas}) == 2:  # With a third layout, two members that agree would count as different.
        group |= {
            id: response
            for id, response in responses.items()
            if all(_contradict(response, other) for other in group.values())
        }
    digests = {id: str(response["digest"]) for id, response in group.items()}
    # Members with and without ``Sessions`` run side by side while a cluster moves to ``Server``. Even an unused
    # ``Sessions`` changes the digest, so use "without_sessions" if it equals another member's digest.
    unwrapped = {
        digests[id]: response["without_sessions"]
        for id, response in group.items()
        if response.get("without_sessions") in digests.values()
    }
    return {id: unwrapped.get(digest, digest) for id, digest in digests.items()}


def can_ignore_order(responses: Iterable[Message]) -> bool:
    """Return whether all these members can hash their states without the order of their dicts."""
    return all("~" in response.get("attributes", ()) for response in responses)


def _layouts(responses: dict[str, Message]) -> dict[str, object]:
    """Return each member's schema. Two schemas count as one if they have led to equal digests, as after a rollback."""
    layouts = {id: response.get("schema") for id, response in responses.items()}
    digests = {id: r.get("without_results", r["digest"]) for id, r in responses.items() if "attributes" in r}
    for first, second in combinations(digests, 2):
        if digests[first] == digests[second]:
            layouts = {
                id: layouts[first] if each == layouts[second] else each for id, each in layouts.items()
            }
    return layouts


def _contradict(first: Message, second: Message) -> bool:
    """Return whether an attribute of both members differs, or an entry has changed an attribute that only one has."""
    ours, theirs = first.get("attributes", {}), second.get("attributes", {})
    common = ours.keys() & theirs.keys()
    changed = {f"={label[1:]}" for label in (*ours, *theirs) if label.startswith("+")}
    return ("=" in common and not changed <= common) or any(ours[label] != theirs[label] for label in common)
