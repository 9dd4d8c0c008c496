"""The requests to an object store. This is the only module that imports obstore.

When it is run as a program, it makes the requests that arrive on stdin; see `BucketStore`.
"""

import os
import pickle
import re
import signal
import sys
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final, cast

import obstore
from obstore.store import from_url

_CLIENT_OPTIONS: Final = {"connect_timeout": "5s", "timeout": "120s"}
_CLIENT_OPTION_NAME: Final = re.compile(
    "allow_(http|invalid_certificates)|(connect_|read_|pool_idle_)?timeout|default_content_type"
    "|http[12]_only|http2_(keep_alive_(interval|timeout|while_idle)|max_frame_size)"
    "|pool_max_idle_per_host|proxy_(url|ca_certificate|excludes)|randomize_addresses|user_agent"
)
_VARIABLE_PREFIXES: Final = {"S3Store": "AWS", "GCSStore": "GOOGLE", "AzureStore": "AZURE"}
_RETRIES: Final = {
    "retry_timeout": timedelta(seconds=20),
    "max_retries": 1_000,  # The timeout ends the retries.
    "backoff": {
        "init_backoff": timedelta(seconds=0.1),
        "max_backoff": timedelta(seconds=2),
        "base": 2,
    },
}
"""obstore would retry for three minutes. A task's own retries cover a longer outage."""


class Requests:
    def __init__(self, url: str, options: dict[str, Any]) -> None:
        for name in filter(_CLIENT_OPTION_NAME.fullmatch, options):  # obstore would panic.
            raise ValueError(f"{name} is a client option; pass client_options={{{name!r}: …}}")
        options = {name: value for name, value in options.items() if value is not None}
        options["retry_config"] = _RETRIES | options.get("retry_config", {})
        inherited = _client_options_from_environment(type(from_url(url, **options)).__name__)
        options["client_options"] = _CLIENT_OPTIONS | inherited | options.get("client_options", {})
        self._store: Final = from_url(url, **options)

    def put(self, path: str, content: bytes) -> None:
        obstore.put(self._store, path, content)

    def get(self, path: str) -> bytes | None:
        try:
            return bytes(obstore.get(self._store, path).bytes())
        except FileNotFoundError:
            return None

    def paths(self, directory: str) -> list[str]:
        listing = cast(Any, obstore).list(self._store, directory)  # Its stubs are incomplete.
        return [entry["path"] for entry in listing.collect()]

    def delete(self, path: str) -> None:
        with suppress(FileNotFoundError):
            obstore.delete(self._store, path)


def _client_options_from_environment(store_class: str) -> dict[str, str]:
    """Read variables such as AWS_ALLOW_HTTP, which obstore ignores once it has client options."""
    options: dict[str, str] = {}
    for variable, value in os.environ.items():
        prefix, _, name = variable.partition("_")
        is_for_store = prefix == _VARIABLE_PREFIXES.get(store_class)
        if value and is_for_store and _CLIENT_OPTION_NAME.fullmatch(name.lower()):
            options[name.lower()] = value
    return options


def _reply(reply: tuple[object, str | None] | None) -> None:
    pickle.dump(reply, sys.stdout.buffer)
    sys.stdout.buffer.flush()


def _credentials_from_parent() -> object:
    _reply(None)
    return pickle.load(sys.stdin.buffer)


def main() -> None:
    """Read a URL with its options, then answer each request with its result and its error.

    The reply None asks the parent to call its credential provider.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # It ends when its parent closes the pipe.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    requests = sys.stdin.buffer
    url, options = pickle.load(requests)
    if isinstance(attributes := options.get("credential_provider"), dict):
        vars(_credentials_from_parent).update(cast("dict[str, object]", attributes))
        options["credential_provider"] = _credentials_from_parent
    store: Requests | None = None
    with suppress(EOFError, BrokenPipeError):
        while True:
            method, arguments = pickle.load(requests)
            result, problem = None, None
            try:
                store = store or Requests(url, options)
                result = getattr(store, method)(*arguments)
            except Exception as error:
                problem = str(error)
            _reply((result, problem))


if __name__ == "__main__":
    main()
