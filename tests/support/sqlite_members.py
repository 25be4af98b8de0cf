"""A ``SqliteFSM`` behind ``Sessions`` that receives its entries from the test instead of a cluster."""

from pyraft import Log, LogType, Sessions
from pyraft._fsm.capabilities import capture_digest, disk_state
from pyraft.store import encode_call, encode_migration, extensions
from pyraft.store.domain.class_versions import try_migration
from pyraft.store.versions import MAX_VERSION, raise_version


class Member:
    """Applies entries as the FSM thread does. Only ``commit`` and ``restart`` end a batch."""

    def __init__(self, directory, fsm, version=MAX_VERSION):
        self.directory, self.index = str(directory), 0
        self.open(fsm)
        self.apply(extension=raise_version(version))
        self.commit()

    def open(self, fsm):
        self.fsm, self.sessions = fsm, Sessions(fsm)
        self.state = disk_state(self.sessions)
        self.state.open(self.directory)

    def restart(self, fsm=None):
        self.commit()
        self.close()
        self.open(fsm or type(self.fsm)())

    def close(self):
        self.state.close()

    def commit(self):
        self.state.commit({})

    def _entry(self, data=b"", extension=b""):
        return Log(self.index, 1, LogType.COMMAND, data, extension, appended_at=self.index * 10**9)

    def apply(self, data=b"", extension=b""):
        """Return the entry's result, or its exception as text. Raise an error that would stop the member."""
        self.index += 1
        try:
            result = self.sessions.apply(self._entry(data, extension))
        except Exception as error:
            if self.sessions.is_fatal(error):
                raise
            return repr(error)
        if isinstance(result, Exception) and self.sessions.is_fatal(result):
            raise result
        return result

    def call(self, method, *arguments):
        return self.apply(encode_call(method, *arguments))

    def end_a_session(self):
        self.apply(extension=extensions.open_session(10.0))
        self.apply(extension=extensions.end_session(self.index))

    def try_migration(self):
        self.commit()
        try_migration(self.fsm, self.fsm.__pyraft_schema__.version, self._entry())

    def migrate(self):
        self.commit()
        return self.apply(encode_migration(type(self.fsm)))

    def rows(self, sql):
        self.commit()
        return self.fsm.reader().execute(sql).fetchall()

    def digest(self):
        self.commit()
        return capture_digest(self.sessions)()
