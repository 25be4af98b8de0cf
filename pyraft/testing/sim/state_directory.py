"""The directory of an on-disk state machine, and the effect of a power loss on it.

The state machine works on real files. The simulator copies them after each ``sync`` and after some of the
later commits, and a power loss puts one of these copies back. This shows whether pyraft calls ``sync`` at the
right moments, but not whether the state machine's ``sync`` really flushes anything.
"""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from shutil import rmtree
from tempfile import TemporaryDirectory

_KEEPS_EVERYTHING = 0.2  # the probability that a power loss undoes no commit
_KEEPS_ONLY_SYNCED = 0.4  # the probability that it undoes every commit since the last sync


@dataclass(frozen=True)
class Image:
    """A copy of the directory.

    Attributes:
        commits: The number of commits that were made in the directory before the copy.
        index: The log index of the state.
        files: The content of each file by relative path, or None for a subdirectory.
    """

    commits: int
    index: int
    files: dict[Path, bytes | None]


class StateDirectory:
    """A server's state directory, which outlives the server's process.

    Attributes:
        path: The real directory.
        index: The log index of the latest commit.
        synced: The oldest state that a power loss can leave.
        close_state: Closes the state machine that has the directory open, or None if it is not open.
    """

    def __init__(self, server: str, rng: Random) -> None:
        self._temporary = TemporaryDirectory(prefix=f"pyraft-sim-{server}-")
        self.path = Path(self._temporary.name)
        self.index = 0
        self.synced = Image(0, 0, {})
        self.close_state: Callable[[], None] | None = None
        self._random = rng
        self._commits = 0
        self._unsynced: list[Image] = []

    def committed(self, index: int) -> None:
        """Record a commit that brought the state to ``index``."""
        self._commits += 1
        self.index = index
        # Copying after every commit would be slow. This keeps about log(n) of n commits, early ones first.
        if self._random.random() * (self._commits - self.synced.commits) < 0.5:
            self._unsynced.append(self.copy())

    def copy(self) -> Image:
        """Return a copy of the directory. By the contract of ``commit``, it opens at the latest commit."""
        files = {
            path.relative_to(self.path): None if path.is_dir() else path.read_bytes()
            for path in sorted(self.path.rglob("*"))
        }
        return Image(self._commits, self.index, files)

    def mark_synced(self, image: Image) -> None:
        """Record that no power loss can leave a state older than ``image``."""
        self.synced = image
        self._unsynced = [later for later in self._unsynced if later.commits > image.commits]

    def crash(self) -> None:
        """Close the state machine, which discards whatever it has not committed."""
        close, self.close_state = self.close_state, None
        if close is not None:
            close()

    def lose_power(self) -> None:
        """Crash, and go back to a random commit that is no older than the last ``sync``."""
        self.crash()
        draw = self._random.random()
        if draw < _KEEPS_EVERYTHING:
            image = self.copy()
        elif draw < _KEEPS_EVERYTHING + _KEEPS_ONLY_SYNCED or not self._unsynced:
            image = self.synced
        else:
            image = self._random.choice(self._unsynced)
        self.put_back(image)

    def wipe(self) -> None:
        """Crash, and delete the state."""
        self.put_back(Image(0, 0, {}))

    def put_back(self, image: Image) -> None:
        """Crash, and durably replace the contents of the directory with ``image``."""
        self.crash()
        self.write(image)
        self._commits, self.index, self.synced, self._unsynced = image.commits, image.index, image, []

    def write(self, image: Image) -> None:
        """Replace the files with those of ``image``. The state machine must be closed."""
        rmtree(self.path)
        self.path.mkdir(mode=0o700)
        for name, content in image.files.items():
            if content is None:
                (self.path / name).mkdir()
            else:
                (self.path / name).write_bytes(content)

    def remove(self) -> None:
        """Close the state machine and delete the directory. Calling this again has no effect."""
        try:
            self.crash()
        finally:
            self._temporary.cleanup()
