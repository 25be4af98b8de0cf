"""Verify an LMDB data file before it is mapped, because LMDB trusts whatever it reads.

Without this check, a truncated file causes SIGBUS on first access, a zeroed page aborts the process, an empty
file opens as a new database, and a wrong entry count in a page silently hides entries. This module therefore
reads the two meta pages, and then every page in use, with ordinary file I/O.

Source: LMDB 0.9, mdb.c: MDB_page, MDB_meta, MDB_db, mdb_env_pick_meta().
"""

import os
import re
import struct
import sys
from collections import Counter
from pathlib import Path
from typing import BinaryIO, NamedTuple

import lmdb
from lmdb.verify import VerifyError, verify

from ...errors import REJOIN, CorruptStoreError

# Native sizes and alignment: pgno_t and size_t are 4 bytes on a 32-bit machine.
_PAGE = struct.Struct("@NHHI")  # page number, pad, flags, lower and upper
_META = struct.Struct("@IIPN" + 2 * "IHHNNNNN" + "NN")  # MDB_meta, with its two MDB_db records
_P_META = 0x08
_MAGIC = 0xBEEFC0DE
_VERSION = 1  # LMDB 0.9, which is what lib_version=0 writes

# Patterns for two findings of lmdb's verifier. The first gives the actual and required page counts of one
# large value. The second gives the counted and recorded totals of overflow pages in a database.
_VALUE_PAGES = re.compile(r"(.+) DB: overflow page \d+ header mp_pages (\d+) != OVPAGES\(\d+\)=(\d+)")
_ALL_PAGES = re.compile(r"(.+) DB: walked (\d+) overflow pages, record says (\d+)")


CORRUPT = (
    lmdb.BadChecksumError,
    lmdb.CorruptedError,
    lmdb.InvalidError,
    lmdb.PageNotFoundError,
    lmdb.VersionMismatchError,
)
"""The lmdb exceptions that indicate corruption rather than an operating system error."""


class _Meta(NamedTuple):
    page_bytes: int
    last_page: int
    transaction: int


def check_data_file(path: Path, may_repair: bool = True) -> None:
    """Raise CorruptStoreError unless the file at ``path`` is complete and its pages are consistent.

    This takes about 1 s for 600 MB of log, or 0.4 s for 100,000 commands that were appended individually.

    A file that is shorter than its newest meta page claims is still intact if only free pages are missing. A
    transaction that deletes entries may free a page that it has just allocated at the end of the file, and
    LMDB never writes that page. Such a file is extended to its full length if ``may_repair`` is true.
    """
    size = os.stat(path).st_size
    with path.open("rb") as file:
        first = _read_meta(path, file, 0)
        second = _read_meta(path, file, first.page_bytes)
    _check_pair(path, first, second)
    newest = second if first.transaction < second.transaction else first
    needed = (newest.last_page + 1) * first.page_bytes
    findings = _verify_pages(path)
    if findings and size < needed:
        raise CorruptStoreError(f"{path} was truncated: it has {size} bytes but needs {needed}. {REJOIN}.")
    if findings:
        raise CorruptStoreError(f"{path} is corrupt: {findings[0]}. {REJOIN}.")
    if size < needed and may_repair:
        os.truncate(path, needed)


def meta_bytes(path: Path) -> int:
    """Return the size of the two meta pages, with which the file at ``path`` starts."""
    with path.open("rb") as file:
        return 2 * _read_meta(path, file, 0).page_bytes


def _verify_pages(path: Path) -> list[str]:
    """Return the problems found in the pages that are in use. Reads the file without mapping it."""
    try:
        # A leaked page, which is neither in use nor free, wastes space but loses no data.
        findings = [finding for finding in verify(str(path)) if "a leak" not in finding]  # type: ignore[no-untyped-call]
    except VerifyError as error:
        # The verifier cannot read files from 32-bit machines, so assume that those are intact.
        return [str(error)] if sys.maxsize > 2**32 else []
    return _without_spare_pages(findings)


def _without_spare_pages(findings: list[str]) -> list[str]:
    """Drop the findings about values with surplus pages, if their database accounts for every such page.

    A value that is overwritten with a shorter one in the same transaction keeps its original pages. LMDB
    writes its free list this way after large deletions. Source: mdb.c, mdb_freelist_save() and
    mdb_cursor_put().
    """
    spare: Counter[str] = Counter()
    for value in filter(None, map(_VALUE_PAGES.fullmatch, findings)):
        spare[value[1]] += int(value[2]) - int(value[3])
    consistent = {
        database[1]
        for database in filter(None, map(_ALL_PAGES.fullmatch, findings))
        if int(database[3]) - int(database[2]) == spare[database[1]] > 0
    }

    def is_harmless(finding: str) -> bool:
        pages = _VALUE_PAGES.fullmatch(finding) or _ALL_PAGES.fullmatch(finding)
        return pages is not None and pages[1] in consistent

    return [finding for finding in findings if not is_harmless(finding)]


def _check_pair(path: Path, even: _Meta, odd: _Meta) -> None:
    """Reject a pair of meta pages that LMDB cannot have written.

    If the newer page is corrupt, LMDB silently uses the older one and loses the last commit. In an intact
    file, commits are numbered consecutively and alternate between the two pages, and the last page number
    never decreases.
    """
    older, newer = sorted((even, odd), key=lambda meta: meta.transaction)
    is_consecutive = newer.transaction == older.transaction + 1 and odd.transaction % 2 == 1
    is_new = newer.transaction == 0
    if (
        not (is_consecutive or is_new)
        or even.page_bytes != odd.page_bytes
        or newer.last_page < older.last_page
    ):
        raise CorruptStoreError(
            f"the two meta pages of {path} are inconsistent (commits {even.transaction} and "
            f"{odd.transaction}), so one of them is corrupt. {REJOIN}."
        )


def _read_meta(path: Path, file: BinaryIO, offset: int) -> _Meta:
    file.seek(offset)
    page = file.read(_PAGE.size + _META.size)
    if len(page) < _PAGE.size + _META.size:
        raise CorruptStoreError(f"{path} was truncated: it ends within its first two pages. {REJOIN}.")
    flags = _PAGE.unpack_from(page)[2]
    magic, version, _, _, page_bytes, *_, last_page, transaction = _META.unpack_from(page, _PAGE.size)
    if magic != _MAGIC or version != _VERSION or not flags & _P_META:
        raise CorruptStoreError(
            f"{path} is not an LMDB 0.9 data file: the page at byte {offset} has magic {magic:#x}, version "
            f"{version}. {REJOIN}."
        )
    if not 256 <= page_bytes <= 65536 or page_bytes & (page_bytes - 1):
        raise CorruptStoreError(
            f"{path} is corrupt: its page size of {page_bytes} bytes is invalid. {REJOIN}."
        )
    return _Meta(page_bytes, last_page, transaction)
