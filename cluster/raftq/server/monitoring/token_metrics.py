"""The metrics about a node's API tokens. Prometheus compares the nodes of an installation."""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from prometheus_client.core import GaugeMetricFamily, Metric

from raftq.protocol.auth.token_notes import expiries
from raftq.protocol.replies import NodeTokens

_NAMES_SHOWN_MAX: Final = 100


def token_metrics(node: NodeTokens, installation: str) -> Iterator[Metric]:
    """Yield the metrics. `installation` is empty until the node has joined a cluster."""
    text = "Whether this node rejected its changed tokens file, and kept the previous tokens."
    yield GaugeMetricFamily("raftq_tokens_file_rejected", text, float(bool(node.file_error)))
    fingerprint = GaugeMetricFamily(
        "raftq_tokens_fingerprint",
        "A number that is equal on nodes with equal API tokens; 0 without a tokens file.",
        labels=["installation"],
    )
    expiry = GaugeMetricFamily(
        "raftq_token_expiry_seconds",
        "Seconds until the first API token with this name expires.",
        labels=["installation", "token"],
    )
    if installation:
        fingerprint.add_metric([installation], node.fingerprint)
        earliest: dict[str, int] = {}
        for left_ms, token in expiries(node):
            earliest.setdefault(token.name, left_ms)
        for name, left_ms in islice(earliest.items(), _NAMES_SHOWN_MAX):
            expiry.add_metric([installation, name], left_ms / 1_000)
    yield fingerprint
    yield expiry
