"""A file with a line for each model request and tool call that has really started."""

from raftq import current


def log_call(description: str) -> None:
    with open("ledger.log", "a", encoding="utf-8") as ledger:
        ledger.write(f"{current().idempotency_key} {description}\n")
