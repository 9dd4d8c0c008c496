"""The responses to every operation are stable, over HTTP and in the native protocol."""

from difflib import unified_diff

from tests.support.compatibility.conversations import DIRECTORY, conversations


def test_responses_match_the_recorded_contract() -> None:
    changed: list[str] = []
    for name, answered in conversations().items():
        kept = (DIRECTORY / name).read_text().splitlines()
        changed += unified_diff(kept, answered.splitlines(), name, "today", lineterm="", n=2)
    assert not changed, "\n".join(changed)
