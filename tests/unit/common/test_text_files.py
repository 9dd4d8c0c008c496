"""Text files are read in any Unicode encoding, or rejected with advice."""

import codecs

import pytest

from raftq.common.text_files import NotUtf8, decode_text

TEXT = 'data_dir = "/größe"\n'


def test_a_byte_order_mark_is_ignored() -> None:
    assert decode_text(codecs.BOM_UTF8 + TEXT.encode()) == decode_text(TEXT.encode()) == TEXT


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_every_encoding_of_unicode_is_read(encoding: str) -> None:
    assert decode_text(TEXT.encode(encoding)) == decode_text(TEXT.encode())


def test_a_code_page_is_rejected_except_in_comments() -> None:
    assert decode_text("a = 1 # größe".encode("cp1252")) == "a = 1 "
    with pytest.raises(NotUtf8, match="save it as UTF-8"):
        decode_text("a = '# größe'".encode("cp1252"))
