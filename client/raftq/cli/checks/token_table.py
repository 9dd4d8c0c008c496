"""The output of `raftq token list`."""

from typing import Final, NamedTuple

from msgspec import structs

from raftq.cli import output
from raftq.cli.checks.survey import finding_text
from raftq.cli.checks.token_survey import TokenSurvey
from raftq.protocol.auth.token_notes import expiry_text, rejected_file_notes
from raftq.protocol.replies import ListedToken

_COLUMNS: Final = ("name", "id", "role", "queues", "expires", "accepted by", "rejected by")


class _Row(NamedTuple):
    """A node that accepts the token with other settings is only in the row with those."""

    token: ListedToken
    accepted_by: list[str]
    rejected_by: list[str]


def print_tokens(survey: TokenSurvey, name: str | None, *, as_json: bool) -> int:
    """Print all tokens or those with one name, and return the exit status."""
    rows = _rows(survey, name)
    without_tokens = [label for label, node in survey.nodes.items() if not node.has_file]
    if as_json:
        errors = {label: x.file_error for label, x in survey.nodes.items() if x.file_error}
        tokens = [
            structs.asdict(token) | {"accepted_by": accepted_by, "rejected_by": rejected_by}
            for token, accepted_by, rejected_by in rows
        ]
        problems = {"unknown": survey.unknown, "without_tokens": without_tokens}
        output.print_json({"tokens": tokens, **problems, "rejected_files": errors})
    elif rows:
        _print_table(rows, list(survey.unknown))
    else:
        nodes = "none of the nodes that answered" if survey.unknown else "no node"
        print(f"{nodes} has a token" + (f" named {name}" if name else ""))
    for note in rejected_file_notes(survey.nodes):
        output.notify(finding_text(note))
    for label in without_tokens:
        output.notify(f"{label} has no tokens file and accepts every client")
    for label, reason in survey.unknown.items():
        output.notify(f"the tokens of {label} are unknown: {output.safe(reason)}")
    if survey.unknown:
        return output.EXIT_UNAVAILABLE
    return output.EXIT_FAILED if without_tokens else 0


def _rows(survey: TokenSurvey, name: str | None) -> list[_Row]:
    """Return a row for each variant of a token. It may have another name on another node."""
    valid = {
        label: {token.id: token for token in node.tokens if token.is_valid_at(node.now_ms)}
        for label, node in survey.nodes.items()
    }
    tokens = dict.fromkeys(token for node in survey.nodes.values() for token in node.tokens)
    wanted = {token.id for token in tokens if name in (None, token.name)}
    rows = [_Row(token, [], []) for token in tokens if token.id in wanted]
    for token, accepted_by, rejected_by in rows:
        for label, node in survey.nodes.items():
            if not node.has_file or valid[label].get(token.id) == token:
                accepted_by.append(label)
            elif token.id not in valid[label]:
                rejected_by.append(label)
    return sorted(rows, key=lambda row: (row.token.name, row.token.id))


def _print_table(rows: list[_Row], unknown: list[str]) -> None:
    cells = [
        (
            token.name,
            token.id,
            ",".join(token.roles),
            ",".join(token.queues) or "*",
            expiry_text(token),
            ",".join(accepted_by) or "-",
            ",".join(rejected_by) or "-",
            *([",".join(unknown)] if unknown else []),
        )
        for token, accepted_by, rejected_by in rows
    ]
    output.print_table([*_COLUMNS, *(["unknown"] if unknown else [])], cells, shorten=["queues"])
