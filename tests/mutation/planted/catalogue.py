"""Bugs that the tests of single parts must find, where no simulated cluster runs the code.

The simulator has a disk, a clock and threads of its own, so the real store, what it keeps on the disk and
what wakes real threads are planted here.  As in the simulator's catalogue, an edit is a piece of
text that must occur exactly once in its file.
"""

from __future__ import annotations

from tests.mutation.planted.quorum import JOINING_VOTE_GUARD, QUORUM_PROTECTION
from tests.mutation.planted.sessions import SUITES_OF_SESSIONS
from tests.mutation.planted.suite import Suite

STORE = Suite(
    "what was stored is there after a kill or a power cut, and damage is told",
    (
        "tests/unit/logstore/test_journal.py",
        "tests/integration/storage/test_lmdb_store.py",
        "tests/integration/storage/test_lmdb_store_model.py",
        "tests/unit/logstore/test_stores.py",
    ),
    (
        (
            "no erase",
            "logstore/_lmdb/journal.py",
            "if scan.torn:",
            "if False:",
        ),
        (
            "erase one block only",
            "logstore/_lmdb/journal.py",
            "self._write(self._blank * (scan.torn // SECTOR), scan.end)",
            "self._write(self._blank * (BLOCK // SECTOR), scan.end)",
        ),
        (
            "last not written again",
            "logstore/_lmdb/journal.py",
            "if sync and scan.records:",
            "if False:",
        ),
        (
            "wrong last",
            "logstore/_lmdb/journal.py",
            "        last, offset = offset, offset + _size",
            "        last, offset = last, offset + _size",
        ),
        (
            "newer epoch not told",
            "logstore/_lmdb/journal.py",
            "if file.tags[sector] >= next_epoch):",
            "if False):",
        ),
        (
            "holes accepted",
            "logstore/_lmdb/journal.py",
            "if any(file.is_intact(sector) for sector in later_sectors if file.tags[sector] > expected):",
            "if False:",
        ),
        (
            "crc of sectors not looked at",
            "logstore/_lmdb/journal.py",
            "        return stored == checksum",
            "        return True",
        ),
        (
            "crc without tag",
            "logstore/_lmdb/journal.py",
            "checksum = crc32(_TAG.pack(self.tags[sector]), crc32(self.content(sector), self._seed))",
            "checksum = crc32(self.content(sector), self._seed)",
        ),
        (
            "crc without identity",
            "logstore/_lmdb/journal.py",
            'self._seed = crc32(identity.to_bytes(8, "little"))',
            "self._seed = 0",
        ),
        (
            "garbage counts as torn",
            "logstore/_lmdb/journal.py",
            "if self._may_be_zeros and self._content.startswith(_ZEROS, sector * SECTOR):",
            "if True:",
        ),
        (
            "zeros of the first journals are damage",
            "logstore/_lmdb/journal.py",
            "self._may_be_zeros = content.startswith(_LEGACY_MAGIC)",
            "self._may_be_zeros = False",
        ),
        (
            "zeros are nothing",
            "logstore/_lmdb/journal.py",
            "self._may_be_zeros = content.startswith(_LEGACY_MAGIC)",
            "self._may_be_zeros = True",
        ),
        (
            "older is damage",
            "logstore/_lmdb/journal.py",
            ("        if self.is_intact(sector):\n            return self.tags[sector] == tag\n"),
            ("        if self.is_intact(sector) and self.tags[sector] == tag:\n            return True\n"),
        ),
        (
            "any whole sector counts",
            "logstore/_lmdb/journal.py",
            "            return self.tags[sector] == tag\n",
            "            return True\n",
        ),
        (
            "first sector only",
            "logstore/_lmdb/journal.py",
            "if not all([file.belongs_to(sector, tag) for sector in sectors]):",
            "if False:",
        ),
        (
            "longer than the file",
            "logstore/_lmdb/journal.py",
            "if sectors.stop > len(file.tags):",
            "if False:",
        ),
        (
            "published before written",
            "logstore/lmdb_store.py",
            (
                "                self._journal.append(pieces, size)\n"
                "                self._content = content.with_appended(append)\n"
            ),
            (
                "                self._content = content.with_appended(append)\n"
                "                self._journal.append(pieces, size)\n"
            ),
        ),
        (
            "commit of the tail forgotten",
            "logstore/_lmdb/database.py",
            "if tail_moved or content.committed != before.committed:",
            "if content.committed != before.committed:",
        ),
        (
            "up to the tail",
            "logstore/_lmdb/database.py",
            "if last >= content.tail_from or reaches_tail:",
            "if last >= content.tail_from:",
        ),
        (
            "compaction takes over",
            "logstore/_lmdb/database.py",
            "reaches_tail = last == content.tail_from - 1 and first > content.first",
            "reaches_tail = last == content.tail_from - 1",
        ),
        (
            "reader spins",
            "logstore/lmdb_store.py",
            "if logs is None and self._environment.unwritable is not None and content is self._content:",
            "if False:",
        ),
        (
            "full map at upgrade",
            "logstore/lmdb_store.py",
            "            except lmdb.MapFullError as error:\n",
            "            except ZeroDivisionError as error:\n",
        ),
        (
            "database not flushed at start",
            "logstore/lmdb_store.py",
            "if sync or not directory.is_complete:",
            "if not directory.is_complete:",
        ),
        (
            "block checks in records",
            "logstore/_lmdb/records.py",
            "if block.first != index:",
            "if False:",
        ),
        (
            "journal alone is new",
            "logstore/_lmdb/directory.py",
            "if self.journal_file.exists() and not creating.exists():",
            "if False:",
        ),
        (
            "marker left",
            "logstore/_lmdb/directory.py",
            "            (self.path / CREATING).unlink(missing_ok=True)  # A crash may have left it behind.",
            "            pass  # A crash may have left it behind.",
        ),
        (
            "short file refused",
            "logstore/_lmdb/verify.py",
            "if findings and size < needed:",
            "if size < needed:",
        ),
        (
            "pages not looked at",
            "logstore/_lmdb/verify.py",
            "    findings = _verify_pages(path)\n",
            "    findings: list[str] = []\n",
        ),
        (
            "not made longer",
            "logstore/_lmdb/verify.py",
            "        os.truncate(path, needed)\n",
            "        pass\n",
        ),
        (
            "no flush",
            "logstore/_lmdb/journal.py",
            "(os.O_DSYNC if sync and not self._is_mac else 0)",
            "0",
        ),
        (
            "number not counted",
            "logstore/_lmdb/journal.py",
            "        self._next_sequence += 1\n",
            "",
        ),
        (
            "used not counted",
            "logstore/_lmdb/journal.py",
            "        self.used += len(record)\n",
            "",
        ),
        (
            "room off by a block",
            "logstore/_lmdb/journal.py",
            "BLOCK + self.used + _size_on_disk(size) <= FILE_BYTES",
            "self.used + _size_on_disk(size) <= FILE_BYTES",
        ),
        (
            "any size",
            "logstore/_lmdb/journal.py",
            "size <= MAX_RECORD_BYTES and ",
            "",
        ),
        (
            "short write accepted",
            "logstore/_lmdb/journal.py",
            "if written != len(blocks):",
            "if False:",
        ),
        (
            "number at reopening from 0",
            "logstore/_lmdb/journal.py",
            "self._next_sequence, self.used = len(scan.records), scan.end - BLOCK",
            "self._next_sequence, self.used = 0, scan.end - BLOCK",
        ),
        (
            "epoch kept",
            "logstore/_lmdb/journal.py",
            "self._epoch, self._next_sequence, self.used = epoch, 0, 0",
            "self._next_sequence, self.used = 0, 0",
        ),
        (
            "begin keeps number",
            "logstore/_lmdb/journal.py",
            "self._epoch, self._next_sequence, self.used = epoch, 0, 0",
            "self._epoch, self.used = epoch, 0",
        ),
        (
            "identity not looked at",
            "logstore/_lmdb/journal.py",
            "if stored_identity != identity:",
            "if False:",
        ),
        (
            "truncated accepted",
            "logstore/_lmdb/journal.py",
            "if size != FILE_BYTES or len(content) != size:",
            "if False:",
        ),
        (
            "missing is made",
            "logstore/_lmdb/journal.py",
            (
                "raise JournalCorruptError(\n"
                '                "the file is missing although the database refers to it, so acknowledged '
                'entries may be "\n'
                '                "lost; the directory may have been copied incompletely"'
            ),
            (
                "pass; raise OSError(\n"
                '                "the file is missing although the database refers to it, so acknowledged '
                'entries may be "\n'
                '                "lost; the directory may have been copied incompletely"'
            ),
        ),
        (
            "append not at end",
            "logstore/lmdb_store.py",
            "if not content.is_followed_by(batch):",
            "if len(batch.runs) > 1:",
        ),
        (
            "commit index not in journal",
            "logstore/lmdb_store.py",
            ("committed = max(content.committed, self._staged)\n            append"),
            ("committed = content.committed\n            append"),
        ),
        (
            "epoch not stored",
            "logstore/_lmdb/database.py",
            "        yield _JOURNAL, pack_indexes((journal, content.epoch))",
            "        yield _JOURNAL, pack_indexes((journal, before.epoch))",
        ),
        (
            "journal not begun anew",
            "logstore/lmdb_store.py",
            "            self._journal.start_epoch(content.epoch)\n",
            "            pass\n",
        ),
        (
            "epoch not raised",
            "logstore/lmdb_store.py",
            "content = content._replace(epoch=before.epoch + 1)",
            "pass",
        ),
        (
            "configurations of the tail forgotten",
            "logstore/_lmdb/database.py",
            "if tail_moved or content.configurations != before.configurations:",
            "if content.configurations != before.configurations:",
        ),
        (
            "tail not put",
            "logstore/_lmdb/database.py",
            (
                "        if content.tail:\n"
                "            content = self.put_tail(txn, content)\n"
                "        self._put_blocks(txn, batch.items, append)"
            ),
            "        self._put_blocks(txn, batch.items, append)",
        ),
        (
            "first of tail not found",
            "logstore/_lmdb/database.py",
            "first=first or content.tail_from",
            "first=first",
        ),
        (
            "reader does not check epoch",
            "logstore/_lmdb/database.py",
            "if self._read_epoch(txn) != content.epoch:",
            "if False:",
        ),
        (
            "no room check",
            "logstore/lmdb_store.py",
            "if not self._journal.can_fit(size) or not environment.can_fit_tail(tail_bytes):",
            "if not self._journal.can_fit(size):",
        ),
        (
            "not taken over at close",
            "logstore/lmdb_store.py",
            ("                    self._flush_tail()\n            finally"),
            ("                    pass\n            finally"),
        ),
        (
            "journal not locked",
            "logstore/_lmdb/directory.py",
            "            self._journal_lock.acquire()\n",
            "            pass\n",
        ),
        (
            "new journal not locked",
            "logstore/_lmdb/directory.py",
            "            self._lock_journal()  # The journal is a new file.\n",
            "",
        ),
        (
            "files of two servers",
            "logstore/lmdb_store.py",
            "            directory.check_journal(identity)\n",
            "",
        ),
        (
            "forgotten journal made anew",
            "logstore/lmdb_store.py",
            (
                "                if directory.is_complete:\n"
                '                    raise CorruptStoreError("it has no record of its journal")\n'
            ),
            "",
        ),
        (
            "old format refused",
            "logstore/_lmdb/directory.py",
            "not in (_WITHOUT_JOURNAL, FORMAT)",
            "not in (FORMAT,)",
        ),
        (
            "old format kept",
            "logstore/_lmdb/directory.py",
            '{**self._identity, "format": FORMAT, "journal": journal}',
            '{**self._identity, "journal": journal}',
        ),
        (
            "gaps into journal",
            "logstore/_lmdb/database.py",
            "return len(batch.runs) == 1 and (not self.last or batch.runs[0][0] == self.last + 1)",
            "return len(batch.runs) == 1 and (not self.last or batch.runs[0][0] > self.last)",
        ),
        (
            "follow check missing",
            "logstore/_lmdb/database.py",
            "if content.last and append.first != content.last + 1:",
            "if False:",
        ),
        (
            "commit index of the journal forgotten",
            "logstore/_lmdb/database.py",
            "committed=max(stored.committed, content.committed)",
            "committed=stored.committed",
        ),
        (
            "tail not emptied",
            "logstore/_lmdb/database.py",
            "return self._replace(tail=(), tail_from=self.last + 1)",
            "return self._replace(tail_from=self.last + 1)",
        ),
        (
            "records not joined",
            "logstore/lmdb_store.py",
            "self._content = with_tail(stored._replace(epoch=epoch), self._journal.records)",
            "self._content = stored._replace(epoch=epoch)",
        ),
        (
            "cut forgets tail",
            "logstore/_lmdb/database.py",
            "            if last >= content.tail_from or reaches_tail:\n",
            "            if False:\n",
        ),
        (
            "cut tail whole",
            "logstore/_lmdb/database.py",
            "kept.extend(remaining_blocks(read_block(*item), runs))",
            "kept.append(read_block(*item))",
        ),
        (
            "failed commit not latched",
            "logstore/_lmdb/environment.py",
            "            self.disable_writes(error)\n            raise write_error(",
            "            raise write_error(",
        ),
    ),
)

LANES = Suite(
    "whoever waits is woken, and a crowd a few at a time",
    ("tests/unit/runtime/test_wakeups.py", "tests/unit/runtime/test_threads.py"),
    (
        (
            "asleep after looking for a lane",
            "runtime/wakeups.py",
            (
                "        self._waiters.append(waiter)\n"
                "        if self._take_lane():\n"
                "            self.wake_next()\n"
            ),
            (
                "        if self._take_lane():\n"
                "            self._waiters.append(waiter)\n"
                "            self.wake_next()\n"
                "        else:\n"
                "            self._waiters.append(waiter)\n"
            ),
        ),
        (
            "a lane lost with a sleeper that is gone",
            "runtime/wakeups.py",
            ("            if waiter.wake():\n                return\n"),
            ("            waiter.wake()\n            return\n"),
        ),
        (
            "the next not woken by who was woken",
            "runtime/threads.py",
            (
                "            except AttributeError:\n"
                "                self._chain.wake_next()\n"
                "            else:"
            ),
            ("            except AttributeError:\n                pass\n            else:"),
        ),
        (
            "lanes not mended",
            "runtime/threads.py",
            ("                if is_stalled:\n                    self._chain.reset_lanes()\n"),
            "                pass\n",
        ),
        (
            "moved not looked at when it has happened",
            "runtime/threads.py",
            ("            if self._is_set:\n                return self._chain.moved == moved\n"),
            "",
        ),
        (
            "never out of time while lanes move",
            "runtime/threads.py",
            "return self._chain.moved == moved\n",
            "return True\n",
        ),
        (
            "one look is enough",
            "runtime/threads.py",
            (" or remaining <= interval:\n                return False\n"),
            (":\n                return False\n            if remaining <= interval: return True\n"),
        ),
        (
            "an interrupt keeps the lane",
            "runtime/threads.py",
            (
                "        finally:  # also runs when a KeyboardInterrupt ends the wait\n"
                "            try:\n"
                "                del"
            ),
            ("        except Exception: raise\n        else:\n            try:\n                del"),
        ),
        (
            "an interrupt keeps the mark",
            "runtime/threads.py",
            ("            self.is_marked = False\n            raise\n"),
            "            raise\n",
        ),
        (
            "asleep after looking whether it happened",
            "runtime/threads.py",
            (
                "            self._waiting = True\n"
                "            if not self._is_set:\n"
                "                is_stalled"
            ),
            (
                "            if not self._is_set:\n"
                "                self._waiting = True\n"
                "                is_stalled"
            ),
        ),
        (
            "more lanes after mending",
            "runtime/wakeups.py",
            (
                "                if len(self._free) < self._width:  # ``reset_lanes`` may have created "
                "surplus lanes\n"
                "                    self._free.append(None)\n"
            ),
            "                self._free.append(None)\n",
        ),
        (
            "woken before it happened",
            "runtime/threads.py",
            ("            self._is_set = True\n            self._chain.wake(self)"),
            ("            self._chain.wake(self)\n            self._is_set = True"),
        ),
    ),
)

CALLERS = Suite(
    "the leader lets callers come, and for no longer than it should",
    (
        "tests/unit/core/leader/test_batch_delay.py",
        "tests/unit/runtime/test_wakeups.py",
        "tests/unit/core/state/test_proposals.py",
    ),
    (
        (
            "the wait has no timer of its own",
            "core/leader/leader.py",
            "        return min([self._check_quorum.check_at, self._batch_delay.ends_at, soonest, "
            "*self._peers.wake_at()])\n",
            "        return min([self._check_quorum.check_at, soonest, *self._peers.wake_at()])\n",
        ),
        (
            "the timer not set when the wait begins",
            "core/leader/leader.py",
            "                    wake_at = min(wake_at, self._batch_delay.ends_at)\n",
            "",
        ),
        (
            "what ends a wait begins another",
            "core/leader/append.py",
            "        if not self.batch_delay.stop() and self.batch_delay.start(is_rejecting):\n",
            "        self.batch_delay.stop()\n        if self.batch_delay.start(is_rejecting):\n",
        ),
        (
            "waits for the rest of a queue",
            "core/leader/append.py",
            "        if had_backlog or is_rejecting:",
            "        if is_rejecting:",
        ),
        (
            "waits while commands are refused",
            "core/leader/append.py",
            "        if had_backlog or is_rejecting:\n",
            "        if had_backlog:\n",
        ),
        (
            "waits with nothing",
            "core/leader/append.py",
            "        if not len(node.proposals) or node.proposals.has_at_least(",
            "        if node.proposals.has_at_least(",
        ),
        (
            "waits with a whole batch",
            "core/leader/append.py",
            " or node.proposals.has_at_least(\n"
            "            config.max_append_entries, config.max_append_bytes\n"
            "        ):\n",
            ":\n",
        ),
        (
            "a batch of bytes is none",
            "core/state/proposals.py",
            "        return len(self._items) >= count or self._bytes >= size\n",
            "        return len(self._items) >= count\n",
        ),
        (
            "mark cleared while it waits",
            "core/leader/append.py",
            "        if not self.batch_delay.stop() and self.batch_delay.start(is_rejecting):\n"
            "            return None\n",
            (
                "        if not self.batch_delay.stop() and self.batch_delay.start(is_rejecting):\n"
                "            node.proposals.channel.clear()\n"
                "            return None\n"
            ),
        ),
        (
            "takes after its lease",
            "core/leader/leader.py",
            "        if now >= self._batch_delay.ends_at and transition is None and self._step_down is None:\n",
            "        if now >= self._batch_delay.ends_at and self._step_down is None:\n",
        ),
        (
            "takes though it is no member",
            "core/leader/leader.py",
            "        if now >= self._batch_delay.ends_at and transition is None and self._step_down is None:\n",
            "        if now >= self._batch_delay.ends_at and transition is None:\n",
        ),
        (
            "a slow write after a wait is forgotten",
            "core/leader/leader.py",
            "            transition = self._appender.append_queued()\n        return transition\n",
            "            self._appender.append_queued()\n        return transition\n",
        ),
        (
            "callers not hurried",
            "core/leader/append.py",
            "            node.runtime.hurry_callers()\n",
            "            pass\n",
        ),
        (
            "callers always hurried",
            "core/leader/append.py",
            "        if elapsed > _SLOW_CALLERS[0] + _SLOW_CALLERS[1] * len(node.proposals):\n",
            "        if elapsed > 0:\n",
        ),
        (
            "many callers are slow callers",
            "core/leader/append.py",
            " + _SLOW_CALLERS[1] * len(node.proposals):\n",
            ":\n",
        ),
        (
            "a wait puts all timers off",
            "core/leader/leader.py",
            "                    wake_at = min(wake_at, self._batch_delay.ends_at)\n",
            "                    wake_at = self._batch_delay.ends_at if self._batch_delay.ends_at < "
            "1e300 else wake_at\n",
        ),
        (
            "a full queue pokes",
            "core/state/proposals.py",
            "        self.channel.insist()\n",
            "        self.channel.poke()\n",
        ),
        (
            "every one that finds it full insists",
            "core/state/proposals.py",
            "        if self._reported_full:\n",
            "        if False:\n",
        ),
        (
            "the callers of commands unknown",
            "runtime/threads.py",
            "        return self._command_chain.call_when_empty(call)\n",
            "        return False\n",
        ),
        (
            "hurrying does nothing",
            "runtime/threads.py",
            "        self._command_chain.hurry()\n",
            "        pass\n",
        ),
        (
            "commands and all else in the same lanes",
            "runtime/threads.py",
            "        return CallerSignal(self._command_chain if is_command else self._chain)\n",
            "        return CallerSignal(self._command_chain)\n",
        ),
        (
            "nobody looks after the lanes",
            "core/context.py",
            "            self.runtime.look_after_callers()\n",
            "",
        ),
        (
            "lanes not opened at the end",
            "core/node.py",
            "        self._runtime.release_callers()\n",
            "",
        ),
        (
            "told before anybody was asked",
            "runtime/wakeups.py",
            ("        self._on_empty.append(call)\n        if self._is_busy():\n            return True\n"),
            (
                "        if self._is_busy():\n"
                "            self._on_empty.append(call)\n"
                "            return True\n"
                "        self._on_empty.append(call)\n"
            ),
        ),
        (
            "told before the lane is free",
            "runtime/wakeups.py",
            (
                "                if len(self._free) < self._width:  # ``reset_lanes`` may have created "
                "surplus lanes\n"
                "                    self._free.append(None)\n"
                "                if not self._waiters:\n"
                "                    self._handle_empty()\n"
            ),
            (
                "                self._handle_empty()\n"
                "                if len(self._free) < self._width:\n"
                "                    self._free.append(None)\n"
                "                if not self._waiters:\n"
            ),
        ),
        (
            "only who stands in line is on the way",
            "runtime/wakeups.py",
            "        return bool(self._waiters) or len(self._free) < self._width\n",
            "        return bool(self._waiters)\n",
        ),
        (
            "wide for ever",
            "runtime/wakeups.py",
            "            self._width = self._usual_width\n",
            "            pass\n",
        ),
        (
            "mended at every look",
            "runtime/wakeups.py",
            "        elif now - self._last_progress_at >= _STALL_TIMEOUT:\n",
            "        else:\n",
        ),
        (
            "a line that moves is mended",
            "runtime/wakeups.py",
            "            self._moved_at_poll, self._last_progress_at = self.moved, now\n",
            "            self._moved_at_poll = self.moved\n",
        ),
        (
            "waits for a slow line",
            "runtime/wakeups.py",
            "        if self._width > self._usual_width:\n            return False\n",
            "",
        ),
        (
            "main thread in a lane",
            "runtime/threads.py",
            "        if threading.get_ident() == self._main_ident:\n            return ThreadSignal()\n",
            "",
        ),
        (
            "some lanes not looked after",
            "runtime/threads.py",
            "            self._command_chain.poll(now)\n            self._chain.poll(now)\n",
            "            self._command_chain.poll(now)\n",
        ),
        (
            "the commands' lane not looked after",
            "runtime/threads.py",
            "            self._command_chain.poll(now)\n            self._chain.poll(now)\n",
            "            self._chain.poll(now)\n",
        ),
        (
            "told that it is full only once",
            "core/state/proposals.py",
            "            self._reported_full = False\n            self._find_oldest(first)\n",
            "            self._find_oldest(first)\n",
        ),
        (
            "who may not wait does not ask for room",
            "core/state/proposals.py",
            "            self._report_full()\n            raise EnqueueTimeoutError(\n",
            "            raise EnqueueTimeoutError(\n",
        ),
    ),
)

RECOVERY = Suite(
    "a server starts only from what it has promised, and with the members that are left",
    ("tests/unit/snapshots/test_file_store.py", "tests/integration/membership/test_recovery.py"),
    (
        (
            "a lost snapshot compared by index",
            "core/snapshot/startup.py",
            "if snapshot_position(meta) > last and not",
            "if meta.index > last.index and not",
        ),
        (
            "a lost snapshot compared by term",
            "core/snapshot/startup.py",
            "if snapshot_position(meta) > last and not",
            "if meta.term > last.term and not",
        ),
        (
            "an unreadable one compared by index",
            "core/snapshot/startup.py",
            "        if position > last:",
            "        if index > last.index:",
        ),
        (
            "unreadable ones not looked at",
            "core/snapshot/startup.py",
            "        if position > last:",
            "        if False:",
        ),
        (
            "an unreadable one of the same entry ignored",
            "core/snapshot/startup.py",
            "and position == snapshot_position(restored)",
            "and False",
        ),
        (
            "other members ignored",
            "core/snapshot/startup.py",
            "if members != meta.configuration and not with_any_members",
            "if False",
        ),
        (
            "equal members refused",
            "core/snapshot/startup.py",
            "if members != meta.configuration and not with_any_members",
            "if snapshot_position(meta) in skipped and not with_any_members",
        ),
        (
            "a recovery minds old members",
            "recovery.py",
            "log_store, with_any_members=True",
            "log_store",
        ),
        (
            "a recovery minds what it replaces",
            "recovery.py",
            "check_reaches(snapshot_store, None, ",
            "check_reaches(snapshot_store, restored, ",
        ),
        (
            "a recovery from half a state",
            "recovery.py",
            "    check_reaches(snapshot_store, None, log.last, log_store)",
            "    pass",
        ),
        (
            "a recovery's snapshot not the first",
            "recovery.py",
            "    _check_newest(snapshot_store, meta)",
            "    pass",
        ),
        (
            "a snapshot with lost members sent",
            "core/snapshot/snapshotter.py",
            "if unusable.get(meta.index, meta.configuration) != meta.configuration:",
            "if False:",
        ),
        (
            "an unreadable one's entry sent",
            "core/snapshot/snapshotter.py",
            "{index: None for _, index in self._store.unreadable()}",
            "{}",
        ),
        (
            "nothing is unreadable",
            "snapshots/file_store.py",
            "return [(term, index) for term, index, id in sort_keys if (term, index, id) > newest]",
            "return []",
        ),
        (
            "unreadable only at another entry",
            "snapshots/file_store.py",
            "if (term, index, id) > newest]",
            "if (term, index) > newest[:2]]",
        ),
        (
            "everything is unreadable",
            "snapshots/file_store.py",
            "if (term, index, id) > newest]",
            "]",
        ),
        (
            "a list while snapshots are completed",
            "snapshots/file_store.py",
            "if marker is self._deletion_marker:",
            "if True:",
        ),
        (
            "a clock set back",
            "snapshots/_file/meta.py",
            "return max(now, latest + 1)",
            "return now",
        ),
        (
            "fewer digits",
            "snapshots/_file/meta.py",
            'int(digits.ljust(width, "0"))',
            "int(digits)",
        ),
        (
            "ids compared as numbers",
            "snapshots/_file/meta.py",
            "return self.meta.term, self.meta.index, self.meta.id",
            "return self.meta.term, self.meta.index, int(self.meta.id.split('-')[2])",
        ),
    ),
)

DISSERTATION = Suite(
    "chapters 3 to 6 of the dissertation",
    (
        "tests/paper/test_dissertation_3_10_leadership_transfer.py",
        "tests/paper/test_dissertation_4_1_one_server_at_a_time.py",
        "tests/paper/test_dissertation_4_2_1_catching_up.py",
        "tests/paper/test_dissertation_4_2_2_removing_the_leader.py",
        "tests/paper/test_dissertation_4_2_3_disruptive_servers.py",
        "tests/paper/test_dissertation_4_4_joining_a_system.py",
        "tests/paper/test_dissertation_5_snapshots.py",
        "tests/paper/test_dissertation_6_4_reads.py",
    ),
    (
        (
            "half is a majority",
            "core/rules/election.py",
            "return voters // 2 + 1",
            "return (voters + 1) // 2",
        ),
        (
            "strangers' votes count",
            "core/rules/election.py",
            "granted = sum(1 for voter in voters if voter.id in votes)",
            "granted = len(votes)",
        ),
        (
            "the leader's copy counts without a vote",
            "core/leader/inflight.py",
            "        commit = leader_commit_index(state.commit_index, matched, self.first_of_term)",
            "        if not state.is_voter:\n            matched.append(self.written)\n"
            "        commit = leader_commit_index(state.commit_index, matched, self.first_of_term)",
        ),
        (
            "members change before an own-term commit",
            "core/leader/leader.py",
            "return self._may_read() and configurations.latest_index == configurations.committed_index",
            "return configurations.latest_index == configurations.committed_index",
        ),
        (
            "a second change beside the first",
            "core/leader/leader.py",
            "return self._may_read() and configurations.latest_index == configurations.committed_index",
            "return self._may_read()",
        ),
        (
            "in force once committed",
            "core/leader/leader.py",
            "        state.activate_configurations([entry])\n"
            "        self._node.log_configuration_change(before)",
            "        self._node.log_configuration_change(before)",
        ),
        (
            "never rolled back",
            "core/rules/membership.py",
            "if self.latest_index >= first_dropped:",
            "if False:",
        ),
        (
            "a member that cannot be found is added twice",
            "core/rules/membership.py",
            "    return tuple(changed if server.id == changed.id else server for server in current.servers)",
            "    return (*current.servers, changed)",
        ),
        (
            "a new voter counts at once",
            "core/leader/membership.py",
            "return node.config.catch_up_rounds > 0 and",
            "return False and",
        ),
        (
            "any round is good enough",
            "core/leader/membership.py",
            "if node.runtime.now() - current.started_at < node.config.election_timeout:",
            "if True:",
        ),
        (
            "a round ends before its target",
            "core/leader/membership.py",
            "if replication.match_index < current.target:",
            "if replication.match_index < current.target - 1:",
        ),
        (
            "one round more",
            "core/leader/membership.py",
            "elif current.round >= node.config.catch_up_rounds:",
            "elif current.round > node.config.catch_up_rounds:",
        ),
        (
            "whoever is given up is sent entries for ever",
            "core/leader/membership.py",
            "        self._peers.remove_non_members(self.is_preparing)\n",
            "",
        ),
        (
            "who cannot be reached is waited for",
            "core/leader/membership.py",
            "elif (\n"
            "            now - max(last_contact, current.started_at)\n"
            "            > _UNREACHABLE_AFTER * self._node.config.election_timeout\n"
            "        ):",
            "elif False:",
        ),
        (
            "a removed leader leads on",
            "core/leader/leader.py",
            "        self._step_down = Transition(RoleName.STOP if stop else RoleName.FOLLOWER, drain=stop)",
            "        pass",
        ),
        (
            "a demoted leader shuts down",
            "core/leader/leader.py",
            "stop = removed and node.config.shutdown_on_remove",
            "stop = node.config.shutdown_on_remove",
        ),
        (
            "who gave its vote back never stands",
            "core/state/node_state.py",
            "return self.is_voter or was_voter",
            "return self.is_voter",
        ),
        (
            "whoever asks is heard",
            "core/rules/election.py",
            "return is_transfer or current_leader is None or current_leader == candidate",
            "return True",
        ),
        (
            "not even the leader's choice is heard",
            "core/rules/election.py",
            "return is_transfer or current_leader is None or current_leader == candidate",
            "return current_leader is None or current_leader == candidate",
        ),
        (
            "who knows no members stands",
            "core/roles/follower.py",
            'return "it is not part of a cluster yet; bootstrap a new cluster or add it to an existing one"',
            "pass",
        ),
        (
            "commands go on during a transfer",
            "core/leader/append.py",
            "            self._reject_during_transfer()\n            return None",
            "            pass",
        ),
        (
            "a target is told before it has everything",
            "core/leader/transfer.py",
            "or self._match_index(target.id) < self._node.state.log.last.index",
            "or False",
        ),
        (
            "any voter is the best target",
            "core/leader/transfer.py",
            "key=lambda voter: (self._is_responsive(voter.id), self._match_index(voter.id))",
            "key=lambda voter: voter.id == 's2'",
        ),
        (
            "a transfer never ends",
            "core/leader/transfer.py",
            "if self._node.runtime.now() < self._deadline:",
            "if True:",
        ),
        (
            "a lost leadership was handed over",
            "core/leader/transfer.py",
            '            self._fail("this server lost leadership before the target caught up")',
            "            self._node.notifier.resolve(future)",
        ),
        (
            "a new leader reads at once",
            "core/leader/read_index.py",
            "        if may_read:\n",
            "        if True:\n",
        ),
        (
            "reads from before the commit need no round",
            "core/leader/read_index.py",
            "        if deferred:\n            self._confirm(deferred)",
            "        for callback in deferred:\n            callback(self._node.state.commit_index)",
        ),
        (
            "the read index of the end of the round",
            "core/leader/read_index.py",
            "read.callback(read.commit)",
            "read.callback(self._node.state.commit_index)",
        ),
        (
            "a round from before the question",
            "core/leader/read_index.py",
            "done = [read for read in self._pending if read.at < confirmed]",
            "done = list(self._pending)",
        ),
        (
            "a deposed leader leaves readers waiting",
            "core/leader/read_index.py",
            "            callback(make_error())",
            "            pass",
        ),
        (
            "a follower reads what it has applied",
            "core/read_index.py",
            "self._calls.put(_RoundRequest(this_round, Server(*leader), until))",
            "return node.state.commit_index",
        ),
        (
            "the state machine need not get there",
            "core/read_index.py",
            "self._node.fsm.read_at(result, [read.future for read in reads])",
            "[read.future.try_set_result(result) for read in reads]",
        ),
        (
            "a transfer is given up at once",
            "core/leader/transfer.py",
            "        self._deadline = node.runtime.now() + node.config.election_timeout",
            "        self._deadline = node.runtime.now() + node.config.election_timeout * 0.1",
        ),
        (
            "a transfer fails what is in flight",
            "core/leader/leader.py",
            "                self._transfers.start(request)\n",
            "                from pyraft.errors import TransferFailedError\n"
            "\n"
            "                self._transfers.start(request)\n"
            "                waiting = [f for b in self._inflight.in_flight for f in b.futures if f]\n"
            "                self._node.notifier.fail(waiting, lambda: TransferFailedError('in flight'))\n",
        ),
        (
            "non-voters count",
            "core/leader/inflight.py",
            "        matched = []\n        for voter in state.configuration.voters:",
            "        matched = []\n        for voter in state.configuration.servers:",
        ),
        (
            "who catches up counts for somebody else",
            "core/leader/inflight.py",
            "        commit = leader_commit_index(state.commit_index, matched, self.first_of_term)",
            "        foreign_logs = [p.replication.match_index for id, p in self._peers.by_id.items()\n"
            "                     if state.configuration.find(id) is None]\n"
            "        if foreign_logs:\n"
            "            matched[-1] = max(matched[-1], *foreign_logs, 0)\n"
            "        commit = leader_commit_index(state.commit_index, matched, self.first_of_term)",
        ),
        (
            "a cut-off snapshot is kept",
            "core/install_snapshot.py",
            "            sink.cancel()",
            "            sink.close()",
        ),
        (
            "every entry fits behind a snapshot",
            "core/rpc_handlers.py",
            "    return prev == 0 or log.term_at(prev) == request.prev_log_term",
            "    return True",
        ),
        (
            "a chosen candidate waits for a while",
            "core/roles/base.py",
            "    return Transition(RoleName.TRANSFER_CANDIDATE)",
            "    return Transition(RoleName.FOLLOWER)",
        ),
        (
            "a candidate without a vote counts itself",
            "core/roles/candidate.py",
            "        if not is_elected(self._node.state.configuration, self._votes):",
            "        voters = self._node.state.configuration.voters\n"
            "        if len(self._votes) < len(voters) // 2 + 1:",
        ),
        (
            "an unreachable server is given up at once",
            "core/leader/membership.py",
            "_UNREACHABLE_AFTER = 10",
            "_UNREACHABLE_AFTER = 1",
        ),
        (
            "a follower's read is answered at once",
            "core/leader/leader.py",
            "            self._reads.read(_rpc_callback(node, rpc, self._leadership.term), self._may_read())",
            "            _rpc_callback(node, rpc, self._leadership.term)(node.state.commit_index)",
        ),
        (
            "contact counts from the answer on",
            "core/replication/heartbeat.py",
            "        if not isinstance(response, AppendEntriesResponse):",
            "        sent_at = self._runtime.now()\n        if not isinstance(response, AppendEntriesResponse):",
        ),
        (
            "a change is done when it is appended",
            "core/leader/leader.py",
            "        future._index = entry.index\n        state.activate_configurations([entry])",
            "        future._index = entry.index\n"
            "        self._node.notifier.resolve(future)\n"
            "        state.activate_configurations([entry])",
        ),
        (
            "a leader hears whom it removes",
            "core/rpc_handlers.py",
            "    is_considered = should_consider_candidate(\n"
            "        members, node.current_leader(), candidate, request.leadership_transfer\n"
            "    )",
            "    is_considered = should_consider_candidate(members, None, candidate, "
            "request.leadership_transfer)",
        ),
        (
            "a snapshot of an older term",
            "core/install_snapshot.py",
            "    if request.term < state.hard_state.term:",
            "    if False:",
        ),
        (
            "a snapshot takes the state back",
            "core/install_snapshot.py",
            "    if request.last_log_index > state.commit_index:",
            "    if True:",
        ),
        (
            "its members are not in force",
            "core/state/node_state.py",
            "self.configurations = Configurations.from_snapshot(meta.configuration, meta.configuration_index)",
            "pass",
        ),
        (
            "its state is not restored",
            "core/install_snapshot.py",
            "    node.fsm.restore(meta, node.snapshots.opener(meta))",
            "    pass",
        ),
    ),
)

CONNECTIONS = Suite(
    "a dead connection is found, and who is slow is not taken for dead",
    ("tests/integration/transport/test_dead_connections.py",),
    (
        (
            "nobody looks at the connection",
            "transport/tcp_transport.py",
            "            upload.check_connection()\n",
            "",
        ),
        (
            "a full machine is a dead one",
            "transport/_tcp/connection.py",
            "is_due = unacknowledged > 0 or probes > 1",
            "is_due = True",
        ),
        (
            "probes for room count for nothing",
            "transport/_tcp/connection.py",
            "is_due = unacknowledged > 0 or probes > 1",
            "is_due = unacknowledged > 0",
        ),
        ("no ping", "transport/grpc_transport.py", "                connections.ping()\n", ""),
        (
            "grpc is not told when a connection is dead",
            "transport/_grpc/options.py",
            '            ("grpc.keepalive_time_ms", _RARE_PINGS_MS),\n',
            "",
        ),
        (
            "dead as late as pings are rare",
            "transport/_grpc/options.py",
            "min(milliseconds, int(DEAD_SECONDS * 1000))",
            "milliseconds",
        ),
    ),
)

RESTORES = Suite(
    "a restore that was cut off costs no more servers than it must, and those say so",
    (
        "tests/paper/test_section_7_log_compaction.py",
        "tests/unit/snapshots/test_meta_json.py",
        "tests/sim/scenarios/test_restore.py",
    ),
    (
        (
            "a snapshot is given up for what is not committed",
            "core/rpc_handlers.py",
            "    if is_committed:\n        raise diverged_error(",
            "    if True:\n        raise diverged_error(",
        ),
        (
            "a snapshot is never given up",
            "core/rpc_handlers.py",
            "    if is_committed:\n        raise diverged_error(",
            "    if False:\n        raise diverged_error(",
        ),
        (
            "a disputed leader is heard",
            "core/context.py",
            "        if self.is_diverged(request.term):\n            return",
            "        if False:\n            return",
        ),
        (
            "a disputed leader's heartbeats are answered",
            "core/rpc_handlers.py",
            "    if is_heartbeat and node.is_diverged(request.term):",
            "    if False:",
        ),
        (
            "a disputed leader is still the leader",
            "core/context.py",
            "        self.state.leader = None\n        snapshot, diverged = self.state.log.snapshot",
            "        snapshot, diverged = self.state.log.snapshot",
        ),
        (
            "a whole request counts as committed where its beginning is",
            "core/rpc_handlers.py",
            "    covered = min(len(entries), min(upto, snapshot.index) - prev)",
            "    covered = min(len(entries), snapshot.index - prev)",
        ),
        (
            "the end of a shorter log is not shown",
            "core/replication/progress.py",
            "if request.prev_log_entry < end.index < response.hint_index and end.term > response.hint_term > 0:",
            "if False:",
        ),
        (
            "a description's checksum is not compared",
            "snapshots/_file/meta.py",
            "    if _META_CRC in _mapping(fields):",
            "    if not _mapping(fields):",
        ),
    ),
)

SLOW_LINKS = Suite(
    "what heartbeats get through carries every message in the end, and a dead connection is noticed soon",
    ("tests/unit/core/test_replicator.py",),
    (
        (
            "a slow link gets no more patience",
            "core/replication/flow_control.py",
            "        return 2 * self._replication.leadership.config.election_timeout * self.slowness\n",
            "        return 2 * self._replication.leadership.config.election_timeout\n",
        ),
        (
            "a slow link gets as much at once as any",
            "core/replication/append_entries.py",
            "config.max_append_bytes // slowness",
            "config.max_append_bytes",
        ),
        (
            "patience is given back at the first quick answer",
            "core/replication/flow_control.py",
            "        elif received_at - self._slow_at > _SLOWNESS_DECAY_TIMEOUTS * self.timeout / "
            "self.slowness:\n",
            "        else:\n",
        ),
        (
            "patience is never given back",
            "core/replication/flow_control.py",
            "            self.slowness //= 2\n",
            "            pass\n",
        ),
    ),
)

SNAPSHOTS = Suite(
    "a snapshot holds what was acknowledged before it was asked for, and whoever asks is answered",
    (
        "tests/integration/snapshots/test_snapshots.py",
        "tests/integration/snapshots/test_restore.py",
        "tests/integration/membership/test_recovery.py",
        "tests/integration/snapshots/test_invalid_backups.py",
    ),
    (
        (
            "a sink that is closed early shows half a state",
            "core/apply/persist.py",
            "    def close(self) -> None:\n        self._closed = True\n",
            "    def close(self) -> None:\n        self._sink.close()\n",
        ),
        (
            "who asks while a snapshot is written gets that one",
            "core/snapshot/snapshotter.py",
            "        futures, self._served = self._served, []\n",
            "        futures, self._served = self._served + self._drain_requests(), []\n",
        ),
        (
            "a reader that hangs keeps later callers waiting",
            "core/snapshot/snapshotter.py",
            "        self._aborted = self._restoring\n",
            "        self._aborted = None\n",
        ),
        (
            "the main thread flushes a snapshot from outside",
            "core/snapshot/user_restore.py",
            "            sink.flush()\n            self.is_reading = False",
            "            self.is_reading = False",
        ),
        (
            "the log goes though the FSM cannot read the backup",
            "core/apply/staged_restore.py",
            "            error.__cause__ = raised\n            return error\n",
            "            error.__cause__ = raised\n",
        ),
        (
            "whoever restores is not told that leadership was lost",
            "core/leader/user_restore.py",
            "            self._node.notifier.fail([self._future], not_leading)\n",
            "",
        ),
        (
            "a snapshot that the FSM refuses is passed over whatever the log holds",
            "core/snapshot/startup.py",
            "        if rejected is not None and not _log_reaches(log_store, meta, rejected[0]):\n",
            "        if False:\n",
        ),
    ),
)

MIXED_SNAPSHOTS = Suite(
    "a state is never taken from another cluster's snapshots",
    ("tests/integration/snapshots/test_foreign_snapshots.py",),
    (
        (
            "whatever snapshot lies beside the log is that log's",
            "core/state/node_log.py",
            "            self._check_snapshot_matches(lineage)\n",
            "",
        ),
    ),
)

USED_STATE_MACHINES = Suite(
    "no state machine gets a command twice, whatever servers a program gives it to",
    ("tests/integration/lifecycle/test_fsm_reuse.py",),
    (
        (
            "a state machine is as good as new after its server's end",
            "core/state/problems.py",
            "        _changed[id(fsm)] = fsm\n",
            "        pass\n",
        ),
        (
            "new sessions make an old state machine new",
            "core/state/problems.py",
            "return inner if isinstance(inner, FSM) else fsm",
            "return fsm",
        ),
        (
            "two servers may share a state machine",
            "core/state/problems.py",
            "    user = _users.setdefault(id(fsm), server)\n",
            "    user = server\n",
        ),
    ),
)

STATE_MACHINES = Suite(
    "commands of a session count once, and what is lent is one session's",
    (
        "tests/unit/store/test_sessions.py",
        "tests/unit/store/test_semaphores.py",
        "tests/unit/store/test_store.py",
    ),
    (
        (
            "session applies again",
            "store/session_table.py",
            "if do.number < session.next:",
            "if do.number < session.next - 1:",
        ),
        (
            "session skips a command",
            "store/session_table.py",
            "if do.number > session.next:",
            "if do.number > session.next + 1:",
        ),
        (
            "session of a backup goes on",
            "store/session_table.py",
            "if session is None or do.answered_below > session.next:",
            "if session is None:",
        ),
        (
            "session keeps every answer",
            "store/session_table.py",
            "if len(self._old) + len(self._new) >= MAX_RESULTS or self._old_bytes >= MAX_RESULT_BYTES:",
            "if False:",
        ),
        (
            "session limit depends on batches",
            "store/session_table.py",
            "return len(self._new) == _RECENT_RESULTS and self._new[0].result is None",
            "return False",
        ),
        (
            "session forgets too much",
            "store/session_table.py",
            "for _ in range(min(answered_below, self.next) - first):",
            "for _ in range(min(answered_below + 1, self.next) - first):",
        ),
        (
            "session ended by an old leader",
            "store/sessions.py",
            "if (term and term != log.term) or",
            "if",
        ),
        (
            "session end not told",
            "store/sessions.py",
            "        if notify is not None:",
            "        if False:",
        ),
        (
            "session stays after a refused command",
            "store/sessions.py",
            "        ended = self._end(log.index, 0, log)",
            "        ended = None",
        ),
        (
            "raw state taken for sessions",
            "store/session_snapshot.py",
            "self._sink.write(self._empty_table + first if first.startswith(MAGIC) else first)",
            "self._sink.write(first)",
        ),
        (
            "loan tokens tell who asked first",
            "store/semaphores.py",
            "self.granted[ticket] = _GrantState(requester, item, index)",
            "self.granted[ticket] = _GrantState(requester, item, ticket)",
        ),
        (
            "loan jumps the line",
            "store/semaphores.py",
            "self.waiters.popitem(last=False)",
            "self.waiters.popitem()",
        ),
        (
            "loan to a session that ends",
            "store/semaphores.py",
            "self._end_ticket(name, ticket, session, index, False, version)\n        for",
            "self._end_ticket(name, ticket, session, index, False, version)\n"
            "            for granted in self._semaphores[name].grant_available(index):\n"
            "                self._record_grant(name, granted, self._semaphores[name].granted[granted])\n"
            "        for",
        ),
        (
            "loan comes back as new",
            "store/semaphores.py",
            "grant.item._replace(attempt=grant.item.attempt + 1)",
            "grant.item",
        ),
        (
            "loan shelves stay",
            "store/semaphores.py",
            "if semaphore.is_idle():",
            "if False:",
        ),
        (
            "store writes half",
            "store/store.py",
            "                return _conflict(mismatches)",
            "                puts = {key: value for key, value in puts.items() if key not in mismatches}",
        ),
        (
            "store forgets who is bound",
            "store/table.py",
            "            if old[2] != session:\n                self._unbind(key, old[2])",
            "",
        ),
        (
            "store ring tells a part",
            "store/changes.py",
            "self._floor = self._indexes[self._first]",
            "self._floor = self._indexes[self._first] - 1",
        ),
        (
            "store goes on with a cursor from before a restore",
            "store/changes.py",
            "max(self._floor, self._first_command)",
            "max(self._floor, self._start)",
        ),
        (
            "store cursor passes over a command",
            "store/changes.py",
            "last = self._indexes[position - 1]",
            "last = self._indexes[position]",
        ),
    ),
)

KEEPER = Suite(
    "whoever is told that a session lives can rely on it, and silence is judged by who could listen",
    ("tests/integration/server/test_session_expiry.py",),
    (
        (
            "a session lives as far as an old leader knows",
            "server/gateway/sessions.py",
            "        confirmed = self._raft.verify_leader()\n",
            "        confirmed = self._raft.get_configuration()\n",
        ),
        (
            "a session lives while its end is under way",
            "server/gateway/session_expiry.py",
            " or session in self._expiring:",
            ":",
        ),
        (
            "what was heard in an earlier term counts",
            "server/gateway/session_expiry.py",
            "            self._tracked, self._expiring, self._queue = {}, set(), []\n",
            "            self._expiring = set()\n",
        ),
        (
            "a leader that stood still accuses its clients",
            "server/gateway/session_expiry.py",
            "min(self._runtime.now() - self._last_tick, TICK_SECONDS)",
            "self._runtime.now() - self._last_tick",
        ),
        (
            "a leader without a majority ends sessions",
            "server/gateway/session_expiry.py",
            "            future = self._raft.verify_leader()\n",
            "            future = self._raft.get_configuration()\n",
        ),
        (
            "the end of a session counts in every term",
            "server/gateway/session_expiry.py",
            "extensions.end_session(id, self._term)",
            "extensions.end_session(id)",
        ),
        (
            "commands are no signs of life",
            "server/gateway/sessions.py",
            "        self._expiry.record_activity(session)\n        futures: list[RaftFuture[bytes]] = []",
            "      \n        futures: list[RaftFuture[bytes]] = []",
        ),
    ),
)

SUITES = (
    STORE,
    LANES,
    CALLERS,
    RECOVERY,
    DISSERTATION,
    CONNECTIONS,
    RESTORES,
    SLOW_LINKS,
    SNAPSHOTS,
    STATE_MACHINES,
    USED_STATE_MACHINES,
    MIXED_SNAPSHOTS,
    KEEPER,
    QUORUM_PROTECTION,
    JOINING_VOTE_GUARD,
    *SUITES_OF_SESSIONS,
)
