"""The `--json` output of `raftq` is stable, because programs parse it."""

from difflib import unified_diff

from tests.support.compatibility.shell_conversation import FILE, conversation


def test_json_output_matches_the_recorded_contract() -> None:
    kept, today = FILE.read_text().splitlines(), conversation().splitlines()
    assert not list(unified_diff(kept, today, "kept", "today", lineterm="", n=2))
