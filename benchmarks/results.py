"""Store session results in an append-only file, so that an interrupted run can resume."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Metrics = dict[str, dict[str, float]]


@dataclass(frozen=True)
class Session:
    """The metrics of one subject in one round of a group. If the session is invalid, ``void`` gives the
    reason.
    """

    group: str
    subject: str
    round: int
    digest: str
    """The digest of the group's settings. Sessions with different digests are not comparable."""
    figures: Metrics
    void: str = ""

    @property
    def key(self) -> tuple[str, str, int, str]:
        return (self.group, self.subject, self.round, self.digest)


class Results:
    """A JSON Lines file with a header line, followed by one line per session."""

    def __init__(self, path: Path, header: dict[str, Any], code: str) -> None:
        """Open ``path``, keeping its sessions if they measured the same code.

        Args:
            header: The description of the machine.
            code: A digest of the code under test. If the file has a different digest, it is renamed and a new
                file is started, so that a table never mixes two versions.
        """
        self.path = path
        self.header = {"code": code, **header}
        self.sessions: list[Session] = []
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.exists():
            found, sessions = read(path)
            if found.get("code") == code:
                self.header, self.sessions = found, sessions
            else:
                path.rename(_unused_path(path))
        self._rewrite()

    def done(self, group: str, subject: str, round: int, digest: str) -> bool:
        """Return whether a valid session with this key has been recorded."""
        key = (group, subject, round, digest)
        return any(session.key == key and not session.void for session in self.sessions)

    def add(self, session: Session) -> None:
        self.sessions.append(session)
        with self.path.open("a") as file:
            file.write(_line(session))

    def _rewrite(self) -> None:
        """Rewrite the file, dropping any partial line that a killed run left."""
        text = json.dumps(self.header) + "\n" + "".join(_line(session) for session in self.sessions)
        self.path.write_text(text)


def read(path: Path) -> tuple[dict[str, Any], list[Session]]:
    """Return the header and the sessions in a results file, ignoring an incomplete last line."""
    lines = list(_complete_lines(path))
    header = lines[0] if lines else {}
    return header, [Session(**line) for line in lines[1:]]


def _complete_lines(path: Path) -> Iterator[dict[str, Any]]:
    for line in path.read_text().splitlines():
        try:
            yield json.loads(line)
        except ValueError:
            return


def _line(session: Session) -> str:
    return json.dumps(vars(session)) + "\n"


def _unused_path(path: Path) -> Path:
    number = 1
    while True:
        other = path.with_name(f"{path.stem}.{number}{path.suffix}")
        if not other.exists():
            return other
        number += 1
