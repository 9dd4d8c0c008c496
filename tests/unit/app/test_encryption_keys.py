"""Keys as people save them."""

import json
from random import Random

import pytest

from raftq.codecs import Encrypt

A, B = "Aa0+/" * 8 + "aaa=", "b1" * 32
TEXTS = [
    *(f"{A}{separator}{B}" for separator in ("\n", "\r", " ", ";", "\t", "\\n", "")),
    *(f"{start}{A}" for start in ("\ufeff", "\u200b", "# live\n", "#", "KEYS=", "keys: ", "- ")),
    *(f'"{A},{B}"', f"'{A}'", f"\u201c{A}\u201d", f"[{A}, {B}]", f"{A} # live", f"{A}\x1a"),
    *(json.dumps([A, B]), str(A.encode()), f"{A}\n".encode(), f"{A},{B}".encode()),
    *(A.encode("utf-16"), A.encode("utf-8-sig"), [f"{A},{B}"], [B, f'"{A}"']),
    *(form.format("z%" * 20) for form in ("SECRET_KEY={}", "'{}'", "{} # live", '"{0},{0}"')),
]


@pytest.mark.parametrize("keys", TEXTS, ids=range(len(TEXTS)))
def test_the_syntax_of_a_file_is_part_of_a_key_with_a_warning(keys):
    with pytest.warns(UserWarning, match="verbatim") as caught:
        codec = Encrypt(keys)
    kept = Encrypt.verbatim(keys)
    assert Encrypt([B, *kept]).key_ids[1:] == Encrypt(kept).key_ids == codec.key_ids
    assert A[:8] not in f"{caught[0].message} {kept} {kept[0]}"


def test_whitespace_around_strings_is_ignored():
    assert Encrypt(f" {A},\r\n{B}\n").key_ids == Encrypt([A.encode(), B]).key_ids


def test_binary_keys_and_passphrases_are_accepted():
    random = Random(0)
    keys = [bytes(range(32)), *(random.randbytes(32) + b"\n" for _ in range(200))]
    keys += ["it's a long phrase; it has several words", "django-insecure-#x=(3)!k@" + "z%" * 20]
    keys += ["django-insecure-k!2=" + "z7" * 23, "'" + "z%" * 20, "z%" * 20 + '"']
    keys += ["our #1 queue keeps the secrets of the dogs'"]
    assert len(set(Encrypt(keys).key_ids)) == len(keys)
