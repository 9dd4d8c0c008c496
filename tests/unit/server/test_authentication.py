"""Tokens files: which tokens are accepted, and that errors never quote a secret."""

import codecs
import logging
import os
from pathlib import Path

import pytest
from tests.support.real_nodes.secured import token_line

from raftq.protocol import limits
from raftq.protocol.auth.credentials import token_hash
from raftq.protocol.errors import Forbidden
from raftq.server.access.authentication import BadTokensFile, Grant, TokenFile, parse_tokens

TOKEN = "rq_aBcDeFgHiJkLmNoPqRsTuVwXyZ0123456789aBcDeFg"
OTHER = "rq_" + "z" * 43
HASH = token_hash(TOKEN)


def file(path: Path, *lines: str) -> TokenFile:
    path.write_text("\n".join(lines) + "\n")
    return TokenFile(path)


def rewrite(path: Path, *lines: str) -> None:
    """Replace a file as editors and Kubernetes do: by another file of the same name."""
    other = path.with_suffix(".new")
    other.write_text("".join(line + "\n" for line in lines))
    os.replace(other, path)


def is_rejected(tokens: TokenFile, token: str | None) -> bool:
    try:
        tokens.check(token)
    except Forbidden:
        return True
    return False


def test_a_token_whose_hash_is_in_the_file_is_accepted_under_its_name(tmp_path: Path) -> None:
    tokens = file(tmp_path / "t", token_line("a", TOKEN), token_line("b", OTHER))
    assert tokens.check(TOKEN) == Grant("a", HASH)
    assert tokens.check(OTHER).name == "b"


def test_every_other_token_is_rejected(tmp_path: Path) -> None:
    tokens = file(tmp_path / "t", token_line("a", TOKEN))
    wrong = [None, "", OTHER, TOKEN[:-1], TOKEN[1:], TOKEN + "x", TOKEN + "\0", TOKEN.swapcase(),
             TOKEN.upper(), HASH, token_line("a", TOKEN), "é" * 40, "\udcff", " " + TOKEN,
             "a" * 1_000_000]  # fmt: skip
    assert [token for token in wrong if not is_rejected(tokens, token)] == []


def test_a_rejection_does_not_quote_the_token(tmp_path: Path) -> None:
    tokens = file(tmp_path / "t", token_line("a", TOKEN))
    with pytest.raises(Forbidden) as rejected:
        tokens.check(OTHER)
    assert OTHER not in str(rejected.value) + repr(rejected.value) and not rejected.value.facts


def test_comments_empty_lines_and_several_tokens_of_one_name_are_fine() -> None:
    text = f"# ours\n\n  {token_line('a', TOKEN)}  \r\n{token_line('a', OTHER)}\n"
    assert [grant.name for grant in parse_tokens(text)] == ["a", "a"]
    assert parse_tokens("") == ()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (TOKEN, "not name:hash"),
        (f"a:{TOKEN}", "not name:hash"),
        (f":{HASH}", "not name:hash"),
        (f"a b:{HASH}", "not name:hash"),
        (f"a:{HASH[:-1]}", "not name:hash"),
        (f"a:{HASH}0", "not name:hash"),
        ("a", "not name:hash"),
        (f"a:{HASH}:", "after the hash"),
        (f"a:{HASH}:lease=mail", "after the hash"),
        (f"{HASH}", "not name:hash"),
    ],
)
def test_a_malformed_line_is_named_by_number_and_never_quoted(line: str, expected: str) -> None:
    with pytest.raises(BadTokensFile) as rejected:
        parse_tokens(f"# first\n{line}\n")
    assert "line 2" in str(rejected.value) and expected in str(rejected.value)
    assert TOKEN not in str(rejected.value) and HASH[:20] not in str(rejected.value)


def test_the_number_of_tokens_is_bounded() -> None:
    line = token_line("a", TOKEN) + "\n"
    assert len(parse_tokens(line * limits.TOKENS_MAX)) == limits.TOKENS_MAX
    with pytest.raises(BadTokensFile, match="at most"):
        parse_tokens(line * (limits.TOKENS_MAX + 1))


def test_a_file_that_cannot_be_used_is_named(tmp_path: Path) -> None:
    with pytest.raises(BadTokensFile, match="no-such-file"):
        TokenFile(tmp_path / "no-such-file")
    for content in (b"\xfc", b"a" * (limits.MIB + 1)):
        (tmp_path / "t").write_bytes(content)
        with pytest.raises(BadTokensFile, match=str(tmp_path)):
            TokenFile(tmp_path / "t")


def test_a_file_saved_on_windows_grants_the_same(tmp_path: Path) -> None:
    lines = f"{token_line('a', TOKEN)}\r\n{token_line('b', OTHER)}\r\n"
    (tmp_path / "t").write_bytes(codecs.BOM_UTF8 + lines.encode())
    assert TokenFile(tmp_path / "t").check(TOKEN).name == "a"
    (tmp_path / "t").write_text("ü" + lines, "cp1252")
    with pytest.raises(BadTokensFile, match="save it as UTF-8"):
        TokenFile(tmp_path / "t")


def test_a_changed_file_takes_effect_on_the_next_refresh(tmp_path: Path) -> None:
    tokens = file(tmp_path / "t", token_line("a", TOKEN))
    changes: list[bool] = []
    grant = tokens.check(TOKEN)
    tokens.on_change.append(lambda: changes.append(tokens.grants(grant)))
    tokens.refresh()
    assert changes == []
    rewrite(tmp_path / "t", token_line("a", TOKEN), token_line("b", OTHER))
    tokens.refresh()
    assert changes == [True] and tokens.check(OTHER).name == "b"
    rewrite(tmp_path / "t", token_line("b", OTHER))
    tokens.refresh()
    assert changes == [True, False] and is_rejected(tokens, TOKEN)


def test_a_broken_file_changes_nothing_but_the_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "t"
    tokens = file(path, token_line("a", TOKEN))
    rewrite(path, f"a:{OTHER}")
    tokens.refresh()
    tokens.refresh()
    path.unlink()
    tokens.refresh()
    assert tokens.check(TOKEN).name == "a"
    assert [record.getMessage() for record in caplog.records] == ["tokens_file_refused"] * 2
    assert OTHER not in "".join(str(vars(record)) for record in caplog.records)
    rewrite(path, token_line("b", OTHER))
    tokens.refresh()
    assert tokens.check(OTHER).name == "b"


def test_a_forced_refresh_reads_a_file_that_seems_unchanged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    tokens = file(tmp_path / "t", token_line("a", TOKEN))
    tokens.refresh(force=True)
    assert [record.getMessage() for record in caplog.records] == ["tokens_file_read"]
