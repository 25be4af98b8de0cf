"""Certificate authorities that issue named certificates, made with the openssl command."""

from pathlib import Path

from pyraft.transport import Tls
from tests.support.certificates import _openssl

_NEW_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]


class Authority:
    """A root CA, or an intermediate CA if ``parent`` is given. Only a strict root has a keyUsage extension."""

    def __init__(
        self, home: Path, name: str, parent: Authority | None = None, *, strict: bool = False
    ) -> None:
        self.home = home / name
        self.home.mkdir()
        self.file, self._key = self.home / "ca.pem", self.home / "ca.key"
        self._chain = b""
        if parent is None:
            files = ["-keyout", str(self._key), "-out", str(self.file)]
            usage = ["-addext", "keyUsage=critical,keyCertSign"] if strict else []
            _openssl("req", "-x509", *_NEW_KEY, *files, *usage, "-subj", f"/CN={name}", "-days", "90")
        else:
            self.file, self._key = parent.issue(name, "basicConstraints=critical,CA:TRUE")
            self._chain = self.file.read_bytes()

    def issue(self, name: str, extensions: str = "subjectAltName=IP:127.0.0.1") -> tuple[Path, Path]:
        """Return the certificate file, which includes any intermediate CA, and the key file."""
        certificate, key = self.home / f"{name}.pem", self.home / f"{name}.key"
        request, extension_file = self.home / "request", self.home / "extensions"
        extension_file.write_text(extensions)
        _openssl("req", *_NEW_KEY, "-keyout", str(key), "-out", str(request), "-subj", f"/CN={name}")
        _openssl(
            *["x509", "-req", "-in", str(request), "-CA", str(self.file), "-CAkey", str(self._key)],
            *["-CAcreateserial", "-days", "90", "-extfile", str(extension_file), "-out", str(certificate)],
        )
        certificate.write_bytes(certificate.read_bytes() + self._chain)
        return certificate, key

    def tls(self, name: str, **options) -> Tls:
        """Issue a certificate for 127.0.0.1 and return settings that trust this CA."""
        return Tls.from_files(*self.issue(name), self.file, **options)
