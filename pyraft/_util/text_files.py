"""Decoding the text files that people write."""

from os import PathLike

from ..errors import ConfigError

NOT_UTF8 = "is not UTF-8 text. Save it as UTF-8; Windows PowerShell's > writes UTF-16"


def decode_text(data: bytes, name: str | PathLike[str]) -> str:
    """Decode the UTF-8 content of the file ``name``, which may start with a byte order mark, or raise ConfigError."""
    text = data.decode("utf-8-sig", "surrogateescape")
    if not is_text(text):
        raise ConfigError(f"{name} {NOT_UTF8}")
    return text


def is_text(decoded: str) -> bool:
    """Return whether a string that was decoded with ``surrogateescape`` came from UTF-8 text."""
    try:
        return b"\0" not in decoded.encode()  # UTF-16 without a byte order mark can be valid UTF-8.
    except UnicodeEncodeError:
        return False
