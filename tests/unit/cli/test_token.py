"""`raftq token new` creates tokens that a node accepts, and prints each only once."""

import json

import pytest
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.secured import token_line

from raftq.protocol.auth.credentials import TOKEN_PREFIX, token_hash
from raftq.server.access.authentication import parse_tokens


def test_line_matches_the_token_without_containing_it() -> None:
    made = json.loads(raftq_inside("token", "new", "app", "--json").out)
    (grant,) = parse_tokens(made["line"])
    assert grant.name == made["name"] == "app"
    assert grant.hash == token_hash(made["token"])
    assert made["token"] not in made["line"]


def test_every_token_is_new_long_and_easy_to_find_in_leaks() -> None:
    tokens = [json.loads(raftq_inside("token", "new", "app", "--json").out)["token"]
              for _ in range(20)]  # fmt: skip
    assert len(set(tokens)) == 20
    assert all(token.startswith(TOKEN_PREFIX) and len(token) >= 43 for token in tokens)


def test_the_plain_form_shows_both() -> None:
    made = raftq_inside("token", "new", "app")
    fields = dict(line.split(maxsplit=1) for line in made.out.splitlines())
    assert fields["line"] == token_line("app", fields["token"])


@pytest.mark.parametrize("name", ["a b", "a:b", "", "a\nb"])
def test_name_that_would_break_the_file_is_rejected(name: str) -> None:
    rejected = raftq_inside("token", "new", name)
    assert (rejected.code, rejected.out) == (2, "")
    assert "name is" in rejected.err
