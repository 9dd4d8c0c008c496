"""Compares the API tokens of several nodes, for `raftq doctor`, the dashboard and the metrics.

Every finding is a note, because tokens differ during every rotation. Nodes that did not report
their tokens are not passed in, so they cause none.
"""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Final, TypeAlias

from raftq.protocol import limits
from raftq.protocol.replies import Finding, ListedToken, NodeTokens

TOKENS_DIFFER: Final = "tokens_differ"
_DIFFERENCES_MAX: Final = 3
_EXPIRY_NOTES_MAX: Final = 10
TokensByNode: TypeAlias = Mapping[str, NodeTokens]
"""The keys are the results of `node_label`."""


def node_label(group: int, node: str) -> str:
    """Return a name for a node that is unique among all groups."""
    return f"group{group}/{node}" if group else node


def expiry_text(token: ListedToken) -> str:
    if token.expires_at_ms is None:
        return "never"
    return f"{datetime.fromtimestamp(token.expires_at_ms // 1_000, UTC):%Y-%m-%d %H:%M} UTC"


def expiries(node: NodeTokens) -> list[tuple[int, ListedToken]]:
    """Return the milliseconds left of each token that expires, beginning with the earliest.

    A token that has been both expired and unused for the warning period is omitted. A successor
    makes no difference, because a node cannot know whether every client has received it.
    """
    since_ms = node.now_ms - limits.TOKEN_WARNING_MS
    left = [
        (token.expires_at_ms - node.now_ms, token)
        for token in node.tokens
        if token.expires_at_ms is not None
        and max(token.expires_at_ms, node.presented_at_ms.get(token.id, 0)) > since_ms
    ]
    return sorted(left, key=lambda pair: pair[0])


def token_notes(nodes: TokensByNode) -> list[Finding]:
    return [*rejected_file_notes(nodes), *_difference_notes(nodes), *_expiry_notes(nodes)]


def rejected_file_notes(nodes: TokensByNode) -> Iterator[Finding]:
    for label, node in nodes.items():
        if node.file_error:
            text = (
                f"{label} rejected its changed tokens file, so it still accepts its previous "
                f"tokens, including any that you removed: {node.file_error}"
            )
            advice = "correct the file; the node reloads it by itself, and cannot start with it"
            yield Finding("tokens_file_rejected", text, advice, is_note=True)


def _difference_notes(nodes: TokensByNode) -> Iterator[Finding]:
    alike: dict[int, list[str]] = {}
    for label, node in nodes.items():
        alike.setdefault(node.fingerprint, []).append(label)
    if len(alike) < 2:
        return
    most, *others = (", ".join(x) for x in sorted(alike.values(), key=len, reverse=True))
    differences = [*_differences(nodes)]
    if (more := len(differences) - _DIFFERENCES_MAX) > 0:
        differences[_DIFFERENCES_MAX:] = [f"and {more:,} more"]
    text = f"the API tokens of {' and of '.join(others)} differ from those of {most}"
    advice = (
        "give every node the same tokens file; `raftq token list` shows where each token is "
        "accepted"
    )
    yield Finding(TOKENS_DIFFER, f"{text}: {'; '.join(differences)}", advice, is_note=True)


def _differences(nodes: TokensByNode) -> Iterator[str]:
    holders: dict[str, dict[str, ListedToken]] = {}
    for label, node in nodes.items():
        if not node.has_file:
            yield f"{label} has no tokens file and accepts every client"
        for token in node.tokens:
            holders.setdefault(token.id, {})[label] = token
    with_file = [label for label, node in nodes.items() if node.has_file]
    for held in holders.values():
        token = next(iter(held.values()))
        missing = [label for label in with_file if label not in held]
        if len(missing) >= len(held):
            yield f"{_named(token)} is only on {', '.join(held)}"
        elif missing:
            yield f"{_named(token)} is missing on {', '.join(missing)}"
        elif len(set(held.values())) > 1:
            yield f"{_named(token)} differs in its name, roles, queues or expiry"


def _expiry_notes(nodes: TokensByNode) -> Iterator[Finding]:
    due: dict[ListedToken, NodeTokens] = {}
    for node in nodes.values():
        for left_ms, token in expiries(node):
            if left_ms < limits.TOKEN_WARNING_MS:
                due.setdefault(token, node)
    # The latest expiry comes first, so that old lines do not displace a token that is in use.
    tokens = sorted(due, key=lambda token: token.expires_at_ms or 0, reverse=True)
    for token in tokens[:_EXPIRY_NOTES_MAX]:
        yield _expiry_note(token, due[token])
    if (more := len(tokens) - _EXPIRY_NOTES_MAX) > 0:
        text = f"further tokens expire soon or have expired: {more:,}"
        yield Finding("token_expires", text, "`raftq token list` shows them", is_note=True)


def _expiry_note(token: ListedToken, node: NodeTokens) -> Finding:
    verb = "expires" if token.is_valid_at(node.now_ms) else "expired"
    text = f"the token {_named(token)} {verb} on {expiry_text(token)}"
    later_ms = node.now_ms + limits.TOKEN_WARNING_MS
    successors = [
        other
        for other in node.tokens
        if other.name == token.name and other.id != token.id and other.is_valid_at(later_ms)
    ]
    if successors:
        replace = f"give them its successor {_named(successors[0])}"
    else:
        options = "".join(
            [
                *(f" --role {role}" for role in token.roles if token.roles != ("admin",)),
                *(f" --queue '{queue}'" for queue in token.queues),
            ]
        )
        replace = (
            f"run `raftq token new {token.name}{options} --expires 90d`, add the new line on "
            "every node, and give them the new token"
        )
    advice = (
        f"if clients still use it, {replace}; then remove the line that starts with "
        f"`{token.name}:{token.id}` from every node's tokens file; "
        "see docs/operating/credentials.md"
    )
    return Finding("token_expires", text, advice, is_note=True)


def _named(token: ListedToken) -> str:
    return f"{token.name} ({token.id})"
