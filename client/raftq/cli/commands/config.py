"""`raftq config`: show the connection settings and their sources."""

import os

from raftq.cli import output
from raftq.cli.inputs.config_file import SourcedValue, client_settings
from raftq.cli.inputs.options import Addresses, AsJson, Commands

app = Commands(help="Show how the command line connects to the cluster.")


@app.command()
def show(address: Addresses = "", as_json: AsJson = False) -> None:
    """Show the addresses, token file and CA, and the source of each. Never prints a token.

    Options override the environment, which overrides raftq.toml in the current directory or, if
    that does not exist, ~/.config/raftq/config.toml. The cluster is not contacted.
    """
    settings = client_settings(address, os.environ)
    shown: dict[str, SourcedValue] = {
        "addresses": settings.addresses,
        "token_file": settings.token_file,
        "tls_ca": settings.tls_ca,
    }
    if address_map := settings.url.options.get("address_map"):
        shown["address_map"] = SourcedValue(address_map, f"the URL in {settings.addresses.origin}")
    rows = [(key, setting.value, setting.origin) for key, setting in shown.items()]
    if as_json:
        output.print_json({key: {"value": value, "from": origin} for key, value, origin in rows})
    else:
        output.print_table(("key", "value", "from"), rows)
