"""Is an LMDB data file all there, and sound?  Asked before lmdb maps it, which believes whatever it reads.

A truncated file is SIGBUS on first access, a page of zeros ends the process, an emptied file opens
as a new database, and a wrong number of entries in a page hides the last of them without a word.
So the two meta pages are read here, as plain bytes, and then all pages that are in use.

Source: LMDB 0.9, mdb.c: MDB_page, MDB_meta, MDB_db, mdb_env_pick_meta().
"""

from __future__ import annotations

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
_META = struct.Struct("@IIPN" + 2 * "IHHNNNNN" + "NN")
_P_META = 0x08
_MAGIC = 0xBEEFC0DE
_VERSION = 1  # LMDB 0.9, which is what lib_version=0 writes

# Of lmdb's verifier: the pages that one large value has and needs, and their sum in a database and in its record.
_VALUE_PAGES = re.compile(r"(.+) DB: overflow page \d+ header mp_pages (\d+) != OVPAGES\(\d+\)=(\d+)")
_ALL_PAGES = re.compile(r"(.+) DB: walked (\d+) overflow pages, record says (\d+)")


CORRUPT = (
    lmdb.BadChecksumError,
    lmdb.CorruptedError,
    lmdb.InvalidError,
    lmdb.PageNotFoundError,
    lmdb.VersionMismatchError,
)
"""What lmdb raises for damage, and not for a system that refuses something."""


class _Meta(NamedTuple):
    page_bytes: int
    last_page: int
    transaction: int


def check_data_file(path: Path, may_mend: bool = True) -> None:
    """Raise CorruptStoreError unless all of ``path`` is there, and its pages fit together.

    Takes about a second for 600 MB of log; 100,000 commands that came one by one take 0.4 s.

    A file that is shorter than the newest meta page says is healthy nonetheless if nothing but free
    pages is missing: a transaction that cuts the log may free a page that it has just taken from
    the file's end, and LMDB does not write it.  Such a file is made as long as it should be, if we may.
    """
    size = os.stat(path).st_size
    with path.open("rb") as file:
        first = _read_meta(path, file, 0)
        second = _read_meta(path, file, first.page_bytes)
    _check_pair(path, first, second)
    newest = second if first.transaction < second.transaction else first
    needed = (newest.last_page + 1) * first.page_bytes
    findings = _look_at_pages(path)
    if findings and size < needed:
        raise CorruptStoreError(
            f"{path} has {size} bytes of the {needed} it needs: it was truncated. {REJOIN}."
        )
    if findings:
        raise CorruptStoreError(f"{path} is damaged: {findings[0]}. {REJOIN}.")
    if size < needed and may_mend:
        os.truncate(path, needed)


def _look_at_pages(path: Path) -> list[str]:
    """What is wrong with the pages that are in use.  Reads the file, without mapping it."""
    try:
        # A page that is neither in use nor free is lost room, and no loss.
        found = [one for one in verify(str(path)) if "a leak" not in one]  # type: ignore[no-untyped-call]
    except VerifyError as error:
        # It cannot read the files of 32-bit machines, whose pages are sound for all we know.
        return [str(error)] if sys.maxsize > 2**32 else []
    return _without_spare_pages(found)


def _without_spare_pages(findings: list[str]) -> list[str]:
    """Leave out values with more pages than they need, if their database knows of each such page.

    A value that is written twice in one transaction, the second time shorter, keeps the pages it had.
    The list of free pages is written that way, whenever much was deleted.

    Source: mdb.c, mdb_freelist_save() and mdb_cursor_put().
    """
    spare: Counter[str] = Counter()
    for value in filter(None, map(_VALUE_PAGES.fullmatch, findings)):
        spare[value[1]] += int(value[2]) - int(value[3])
    sound = {
        database[1]
        for database in filter(None, map(_ALL_PAGES.fullmatch, findings))
        if int(database[3]) - int(database[2]) == spare[database[1]] > 0
    }

    def is_harmless(found: str) -> bool:
        pages = _VALUE_PAGES.fullmatch(found) or _ALL_PAGES.fullmatch(found)
        return pages is not None and pages[1] in sound

    return [found for found in findings if not is_harmless(found)]


def _check_pair(path: Path, even: _Meta, odd: _Meta) -> None:
    """Refuse a pair of meta pages that LMDB never writes: it would take the older one, without a word.

    Commits are numbered one after the other, and write the two pages in turn.  The file never shrinks.
    """
    older, newer = sorted((even, odd), key=lambda meta: meta.transaction)
    fits = newer.transaction == older.transaction + 1 and odd.transaction % 2 == 1
    is_new = newer.transaction == 0
    if not (fits or is_new) or even.page_bytes != odd.page_bytes or newer.last_page < older.last_page:
        raise CorruptStoreError(
            f"the two meta pages of {path} do not belong together (commits {even.transaction} and "
            f"{odd.transaction}): one of them is damaged. {REJOIN}."
        )


def _read_meta(path: Path, file: BinaryIO, offset: int) -> _Meta:
    file.seek(offset)
    page = file.read(_PAGE.size + _META.size)
    if len(page) < _PAGE.size + _META.size:
        raise CorruptStoreError(f"{path} ends within its first two pages: it was truncated. {REJOIN}.")
    flags = _PAGE.unpack_from(page)[2]
    magic, version, _, _, page_bytes, *_, last_page, transaction = _META.unpack_from(page, _PAGE.size)
    if magic != _MAGIC or version != _VERSION or not flags & _P_META:
        raise CorruptStoreError(
            f"{path} is no LMDB 0.9 data file: the page at byte {offset} has magic {magic:#x}, "
            f"version {version}. {REJOIN}."
        )
    if not 256 <= page_bytes <= 65536 or page_bytes & (page_bytes - 1):
        raise CorruptStoreError(f"{path} claims pages of {page_bytes} bytes: it is damaged. {REJOIN}.")
    return _Meta(page_bytes, last_page, transaction)
