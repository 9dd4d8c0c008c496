"""An empty CA setting, which is often a variable that was not substituted."""

import os

import pytest

from raftq import App, Client
from raftq.cli.inputs.config_file import client_settings
from raftq.client.consuming import cluster_url
from raftq.client.transport.credentials import _warn_once_of_empty_ca

USES = {
    "client": lambda: Client().close(),
    "app": lambda: App().new_client().close(),
    "bridge": lambda: cluster_url.ClusterUrl.parse("raftq://").client.close(),
    "command": lambda: client_settings("", os.environ).dial_settings(os.environ),
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    ("query", "variable", "warnings"),
    [("", None, 0), ("", "", 1), ("?tls_ca=", None, 1), ("?tls_ca=", "system", 0)],
)
def test_it_warns_once_if_it_turns_tls_off(use, query, variable, warnings, monkeypatch, caplog):
    _warn_once_of_empty_ca.cache_clear()
    monkeypatch.setattr(cluster_url, "_clients", {})
    monkeypatch.setenv("RAFTQ_ADDRESSES", f"raftq://127.0.0.1:1{query}")
    if variable is not None:
        monkeypatch.setenv("RAFTQ_TLS_CA", variable)
    for _ in range(2):
        USES[use]()
    assert caplog.text.count("TLS is off") == warnings
