"""Mutants of the LMDB log store and its journal."""

from .suite import Suite

LOG_STORE = Suite(
    "stored entries survive a crash or a power failure, and corruption is reported",
    (
        "tests/unit/logstore/_lmdb/test_journal.py",
        "tests/unit/_util/test_failed_syncs.py",
        "tests/integration/storage/test_lmdb_store.py",
        "tests/integration/storage/test_lmdb_store_model.py",
        "tests/unit/logstore/test_stores.py",
    ),
    (
        (
            "torn-tail-not-erased",
            "logstore/_lmdb/journal.py",
            "if scan.torn:",
            "if False:",
        ),
        (
            "torn-tail-partly-erased",
            "logstore/_lmdb/journal.py",
            "self._write(self._blank * (scan.torn // SECTOR), scan.end)",
            "self._write(self._blank * (BLOCK // SECTOR), scan.end)",
        ),
        (
            "last-record-not-rewritten",
            "logstore/_lmdb/journal.py",
            "adopt_file(self._fd, FILE_BYTES)",
            "sync_file(self._fd)",
        ),
        (
            "journal-partly-rewritten",
            "logstore/_lmdb/journal.py",
            "adopt_file(self._fd, FILE_BYTES)",
            "adopt_file(self._fd, BLOCK)",
        ),
        (
            "newer-epoch-not-reported",
            "logstore/_lmdb/journal.py",
            "if file.tags[sector] >= next_epoch):",
            "if False):",
        ),
        (
            "journal-gap-accepted",
            "logstore/_lmdb/journal.py",
            "if any(file.is_intact(sector) for sector in later_sectors if file.tags[sector] > expected):",
            "if False:",
        ),
        (
            "sector-crc-not-checked",
            "logstore/_lmdb/journal.py",
            "        return stored == checksum",
            "        return True",
        ),
        (
            "sector-crc-omits-tag",
            "logstore/_lmdb/journal.py",
            "checksum = crc32(_TAG.pack(self.tags[sector]), crc32(self.content(sector), self._seed))",
            "checksum = crc32(self.content(sector), self._seed)",
        ),
        (
            "sector-crc-omits-identity",
            "logstore/_lmdb/journal.py",
            'return crc32(identity.to_bytes(8, "little"))',
            "return 0",
        ),
        (
            "garbage-treated-as-torn",
            "logstore/_lmdb/journal.py",
            "if self._may_be_zeros and self._content.startswith(_ZEROS, sector * SECTOR):",
            "if True:",
        ),
        (
            "legacy-zeros-treated-as-corrupt",
            "logstore/_lmdb/journal.py",
            "self._may_be_zeros = content.startswith(_LEGACY_MAGIC)",
            "self._may_be_zeros = False",
        ),
        (
            "zeroed-sector-accepted",
            "logstore/_lmdb/journal.py",
            "self._may_be_zeros = content.startswith(_LEGACY_MAGIC)",
            "self._may_be_zeros = True",
        ),
        (
            "old-sector-treated-as-corrupt",
            "logstore/_lmdb/journal.py",
            ("        if self.is_intact(sector):\n            return self.tags[sector] == tag\n"),
            ("        if self.is_intact(sector) and self.tags[sector] == tag:\n            return True\n"),
        ),
        (
            "sector-tag-not-checked",
            "logstore/_lmdb/journal.py",
            "            return self.tags[sector] == tag\n",
            "            return True\n",
        ),
        (
            "only-first-sector-checked",
            "logstore/_lmdb/journal.py",
            "if not all([file.belongs_to(sector, tag) for sector in sectors]):",
            "if False:",
        ),
        (
            "record-beyond-file-accepted",
            "logstore/_lmdb/journal.py",
            "if sectors.stop > len(file.tags):",
            "if False:",
        ),
        (
            "entries-published-before-write",
            "logstore/lmdb_store.py",
            (
                "                self._journal.append(record)\n"
                "                self._content = content.with_appended(batch, committed)\n"
            ),
            (
                "                self._content = content.with_appended(batch, committed)\n"
                "                self._journal.append(record)\n"
            ),
        ),
        (
            "flushed-tail-omits-commit-index",
            "logstore/_lmdb/database.py",
            "if tail_moved or content.committed != before.committed:",
            "if content.committed != before.committed:",
        ),
        (
            "deletion-up-to-tail-skips-flush",
            "logstore/_lmdb/database.py",
            "if last >= content.tail_from or reaches_tail:",
            "if last >= content.tail_from:",
        ),
        (
            "compaction-flushes-tail",
            "logstore/_lmdb/database.py",
            "reaches_tail = last == content.tail_from - 1 and first > content.first",
            "reaches_tail = last == content.tail_from - 1",
        ),
        (
            "reader-spins-after-write-failure",
            "logstore/lmdb_store.py",
            "if logs is None and self._environment.unwritable is not None and content is self._content:",
            "if False:",
        ),
        (
            "map-full-at-upgrade-not-handled",
            "logstore/lmdb_store.py",
            "            except lmdb.MapFullError as error:\n",
            "            except ZeroDivisionError as error:\n",
        ),
        (
            "database-not-synced-at-startup",
            "logstore/_lmdb/environment.py",
            "if sync and directory.has_data_file:",
            "if False:",
        ),
        (
            "record-block-index-not-checked",
            "logstore/_lmdb/records.py",
            "if block.first != index:",
            "if False:",
        ),
        (
            "journal-without-database-accepted",
            "logstore/_lmdb/directory.py",
            "if self.journal_file.exists() and not creating.exists():",
            "if False:",
        ),
        (
            "creation-marker-not-removed",
            "logstore/_lmdb/directory.py",
            "            sync_directory(self.path)\n            (self.path / CREATING).unlink(missing_ok=True)\n",
            "            sync_directory(self.path)\n            pass\n",
        ),
        (
            "valid-short-file-rejected",
            "logstore/_lmdb/verify.py",
            "if findings and size < needed:",
            "if size < needed:",
        ),
        (
            "pages-not-verified",
            "logstore/_lmdb/verify.py",
            "    findings = _verify_pages(path)\n",
            "    findings: list[str] = []\n",
        ),
        (
            "short-file-not-extended",
            "logstore/_lmdb/verify.py",
            "        os.truncate(path, needed)\n",
            "        pass\n",
        ),
        (
            "journal-not-synced",
            "logstore/_lmdb/journal.py",
            "(os.O_DSYNC if sync and not self._is_mac else 0)",
            "0",
        ),
        (
            "sequence-not-incremented",
            "logstore/_lmdb/journal.py",
            "        self._next_tag = tag + 1\n",
            "",
        ),
        (
            "used-bytes-not-counted",
            "logstore/_lmdb/journal.py",
            "        self.used += len(record)\n",
            "",
        ),
        (
            "journal-capacity-off-by-one-block",
            "logstore/_lmdb/journal.py",
            "FILE_BYTES - BLOCK - self.used",
            "FILE_BYTES - self.used",
        ),
        (
            "record-size-not-limited",
            "logstore/_lmdb/journal.py",
            "size <= MAX_RECORD_BYTES and ",
            "",
        ),
        (
            "short-write-accepted",
            "logstore/_lmdb/journal.py",
            "if written != len(blocks):",
            "if False:",
        ),
        (
            "sequence-reset-on-reopen",
            "logstore/_lmdb/journal.py",
            "self._next_tag, self.used = _tag(epoch, len(scan.records)), scan.end - BLOCK",
            "self._next_tag, self.used = _tag(epoch, 0), scan.end - BLOCK",
        ),
        (
            "journal-keeps-old-epoch",
            "logstore/_lmdb/journal.py",
            "self._next_tag, self.used = _tag(epoch, 0), 0",
            "self._next_tag, self.used = _tag(epoch - 1, 0), 0",
        ),
        (
            "new-epoch-keeps-sequence",
            "logstore/_lmdb/journal.py",
            "self._next_tag, self.used = _tag(epoch, 0), 0",
            "self._next_tag, self.used = _tag(epoch, self._next_tag & 0xFFFF), 0",
        ),
        (
            "journal-identity-not-checked",
            "logstore/_lmdb/journal.py",
            "if stored_identity != identity:",
            "if False:",
        ),
        (
            "truncated-journal-accepted",
            "logstore/_lmdb/journal.py",
            "if size != FILE_BYTES or len(content) != size:",
            "if False:",
        ),
        (
            "missing-journal-not-reported-as-corrupt",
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
            "overwrite-goes-to-journal",
            "logstore/lmdb_store.py",
            "if not content.is_followed_by(batch):",
            "if len(batch.runs) > 1:",
        ),
        (
            "commit-index-not-journaled",
            "logstore/lmdb_store.py",
            ("committed = max(content.committed, self._staged)\n            record"),
            ("committed = content.committed\n            record"),
        ),
        (
            "epoch-not-stored",
            "logstore/_lmdb/database.py",
            "        yield _JOURNAL, pack_indexes((journal, content.epoch))",
            "        yield _JOURNAL, pack_indexes((journal, before.epoch))",
        ),
        (
            "journal-epoch-not-started",
            "logstore/lmdb_store.py",
            "            self._journal.start_epoch(content.epoch)\n",
            "            pass\n",
        ),
        (
            "epoch-not-incremented",
            "logstore/lmdb_store.py",
            "content = content._replace(epoch=before.epoch + 1)",
            "pass",
        ),
        (
            "flushed-tail-omits-configurations",
            "logstore/_lmdb/database.py",
            "if tail_moved or content.configurations != before.configurations:",
            "if content.configurations != before.configurations:",
        ),
        (
            "tail-not-flushed-before-write",
            "logstore/_lmdb/database.py",
            "(*content.tail, *batch.items)",
            "batch.items",
        ),
        (
            "first-index-ignores-tail",
            "logstore/_lmdb/database.py",
            "first=first or content.tail_from",
            "first=first",
        ),
        (
            "reader-ignores-epoch",
            "logstore/_lmdb/database.py",
            "if self._read_epoch(txn) != content.epoch:",
            "if False:",
        ),
        (
            "map-capacity-not-checked",
            "logstore/lmdb_store.py",
            "if not self._journal.can_fit(size) or not environment.can_fit_tail(self._journal.used + size):",
            "if not self._journal.can_fit(size):",
        ),
        (
            "tail-not-flushed-at-close",
            "logstore/lmdb_store.py",
            ("                    self._flush_tail()\n            finally"),
            ("                    pass\n            finally"),
        ),
        (
            "existing-journal-not-locked",
            "logstore/_lmdb/directory.py",
            "            self._journal_lock.acquire()\n",
            "            pass\n",
        ),
        (
            "new-journal-not-locked",
            "logstore/_lmdb/directory.py",
            "            self._lock_journal()\n            sync_directory(self.path)\n",
            "            sync_directory(self.path)\n",
        ),
        (
            "foreign-journal-accepted",
            "logstore/lmdb_store.py",
            "            directory.check_journal(identity)\n",
            "",
        ),
        (
            "unrecorded-journal-recreated",
            "logstore/lmdb_store.py",
            (
                "                if directory.is_complete:\n"
                '                    raise CorruptStoreError("it has no record of its journal")\n'
            ),
            "",
        ),
        (
            "old-format-rejected",
            "logstore/_lmdb/directory.py",
            "not in (_WITHOUT_JOURNAL, FORMAT)",
            "not in (FORMAT,)",
        ),
        (
            "old-format-not-upgraded",
            "logstore/_lmdb/directory.py",
            '{**self._identity, "format": FORMAT, "journal": journal}',
            '{**self._identity, "journal": journal}',
        ),
        (
            "index-gap-goes-to-journal",
            "logstore/_lmdb/database.py",
            "return len(batch.runs) == 1 and (not self.last or batch.runs[0][0] == self.last + 1)",
            "return len(batch.runs) == 1 and (not self.last or batch.runs[0][0] > self.last)",
        ),
        (
            "record-continuity-not-checked",
            "logstore/_lmdb/database.py",
            "if not content.is_followed_by(batch):",
            "if False:",
        ),
        (
            "journaled-commit-index-ignored",
            "logstore/_lmdb/database.py",
            "committed=max(stored.committed, content.committed)",
            "committed=stored.committed",
        ),
        (
            "tail-not-cleared",
            "logstore/_lmdb/database.py",
            "return self._replace(tail=(), tail_from=self.last + 1)",
            "return self._replace(tail_from=self.last + 1)",
        ),
        (
            "journal-not-replayed",
            "logstore/lmdb_store.py",
            "self._content = with_tail(stored._replace(epoch=epoch), self._journal.records)",
            "self._content = stored._replace(epoch=epoch)",
        ),
        (
            "deletion-ignores-tail",
            "logstore/_lmdb/database.py",
            "            if last >= content.tail_from or reaches_tail:\n",
            "            if False:\n",
        ),
        (
            "deletion-keeps-entire-tail-block",
            "logstore/_lmdb/database.py",
            "kept.extend(remaining_blocks(read_block(*item), runs))",
            "kept.append(item)",
        ),
        (
            "failed-commit-allows-writes",
            "logstore/_lmdb/environment.py",
            "            self.disable_writes(error)\n            raise write_error(",
            "            raise write_error(",
        ),
    ),
)

SUITES = (LOG_STORE,)
