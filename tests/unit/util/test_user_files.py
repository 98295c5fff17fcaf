"""Files in the encodings that editors and Windows tools produce."""

import ssl
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.certificates import Signer
from tq.util import user_files

AS_SAVED: dict[str, Callable[[str], bytes]] = {
    "as it is": str.encode,
    "Notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "Notepad, Unicode": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "PowerShell's >": lambda text: b"\xff\xfe" + text.replace("\n", "\r\n").encode("utf-16-le"),
    "with white space": lambda text: f"\n{text}".replace("\n", "  \n").encode(),
    "with words between": lambda text: f"# Zertifikat für n1\n{text}".encode("latin-1"),
}
with_each_encoding = pytest.mark.parametrize("save", AS_SAVED.values(), ids=AS_SAVED)


@with_each_encoding
def test_pem_is_accepted_in_any_encoding(tmp_path: Path, save: Callable[[str], bytes]) -> None:
    signer = Signer(tmp_path)
    files = []
    for file in (signer.ca_file, *signer.pair("localhost")):
        files.append(tmp_path / f"saved-{Path(file).name}")
        files[-1].write_bytes(save(Path(file).read_text()))
    context = ssl.create_default_context(cadata=user_files.to_cadata(user_files.read(files[0])))
    assert len(context.get_ca_certs()) == 1
    with user_files.open_pem_path(str(files[1])) as cert, user_files.open_pem_path(str(files[2])) as key:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(cert, key)


def test_der_certificate_is_accepted(tmp_path: Path) -> None:
    der = ssl.PEM_cert_to_DER_cert(Path(Signer(tmp_path).ca_file).read_text())
    assert len(ssl.create_default_context(cadata=user_files.to_cadata(der)).get_ca_certs()) == 1
