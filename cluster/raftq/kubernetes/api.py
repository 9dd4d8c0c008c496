"""The few requests that the chart's programs send to the Kubernetes API."""

import base64
import http.client
import json
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from raftq.common.tls import client_context

_SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_TIMEOUT_SECONDS: Final = 10.0
_CREATED_BY: Final = {"app.kubernetes.io/created-by": "raftq-setup"}
_PART_OF: Final = "app.kubernetes.io/part-of"


class KubernetesError(Exception):
    """The API server is unreachable, or has rejected a request."""


@dataclass(frozen=True, slots=True)
class Secret:
    """A Secret as it was read. `owner` is the installation whose Job has created it, if any."""

    name: str
    data: dict[str, bytes]
    version: str
    owner: str | None


class KubernetesApi:
    """Reads and writes Secrets and ConfigMaps, and reads pods, in this pod's namespace."""

    def __init__(self) -> None:
        self._host = os.environ["KUBERNETES_SERVICE_HOST"]
        self._port = int(os.environ["KUBERNETES_SERVICE_PORT"])
        self._tls = client_context(_SERVICE_ACCOUNT / "ca.crt")
        self._token = (_SERVICE_ACCOUNT / "token").read_text().strip()
        self.namespace: Final = (_SERVICE_ACCOUNT / "namespace").read_text().strip()

    def secret(self, name: str) -> Secret | None:
        """Return a Secret, or None if it does not exist."""
        stored = self._request("GET", f"secrets/{name}")
        return None if stored is None else _secret_of(stored)

    def create_secret(self, name: str, data: Mapping[str, bytes], owner: str) -> Secret:
        """Create a Secret. This fails if it exists, so concurrent Jobs cannot replace a key."""
        metadata = {"name": name, "labels": _CREATED_BY | {_PART_OF: owner}}
        body = {"metadata": metadata, "data": _encoded(data)}
        return _secret_of(self._request("POST", "secrets", body))

    def update_secret(self, secret: Secret, data: Mapping[str, bytes]) -> Secret:
        """Set some keys of a Secret. This fails if it has changed since it was read."""
        if all(secret.data.get(key) == value for key, value in data.items()):
            return secret
        body = {"metadata": {"resourceVersion": secret.version}, "data": _encoded(data)}
        path = f"secrets/{secret.name}"
        return _secret_of(self._request("PATCH", path, body, "application/merge-patch+json"))

    def config_map(self, name: str) -> dict[str, str]:
        """Return the data of a ConfigMap, which is empty if it does not exist."""
        stored = self._request("GET", f"configmaps/{name}")
        return {} if stored is None else dict(stored.get("data", {}))

    def apply_config_map(self, name: str, data: Mapping[str, str], manager: str) -> None:
        """Set some keys of a ConfigMap, and create it if necessary.

        With server-side apply, several managers can write their own keys at the same time, and a
        Role can restrict the creation to this name.
        """
        body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data}
        path = f"configmaps/{name}?fieldManager={manager}&force=true"
        self._request("PATCH", path, body, "application/apply-patch+yaml")

    def ready_pods(self, names: Iterable[str]) -> dict[str, str]:
        """Map each ready pod to its deletion timestamp, which is "" unless it is terminating."""
        ready: dict[str, str] = {}
        for name in names:
            pod = self._request("GET", f"pods/{name}")
            for condition in pod["status"].get("conditions", ()) if pod else ():
                if (condition["type"], condition["status"]) == ("Ready", "True"):
                    ready[name] = pod["metadata"].get("deletionTimestamp", "")
        return ready

    def _request(
        self, method: str, path: str, body: object = None, content_type: str = "application/json"
    ) -> Any:
        """Return the decoded response, or None if a GET finds nothing."""
        connection = http.client.HTTPSConnection(
            self._host, self._port, timeout=_TIMEOUT_SECONDS, context=self._tls
        )
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content_type}
        url = f"/api/v1/namespaces/{self.namespace}/{path}"
        try:
            connection.request(method, url, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise KubernetesError(
                f"cannot reach the Kubernetes API at {self._host}:{self._port}: {error}; check "
                "that no NetworkPolicy blocks this pod's outgoing connections"
            ) from None
        finally:
            connection.close()
        if method == "GET" and response.status == http.client.NOT_FOUND:
            return None
        if response.status not in (http.client.OK, http.client.CREATED):
            details = content.decode(errors="replace")
            raise KubernetesError(f"{method} {url} failed with status {response.status}: {details}")
        return json.loads(content)


def _encoded(data: Mapping[str, bytes]) -> dict[str, str]:
    return {key: base64.b64encode(value).decode() for key, value in data.items()}


def _secret_of(manifest: Any) -> Secret:
    """Parse a Secret from the API's JSON. It has an owner only if these programs created it."""
    metadata = manifest["metadata"]
    labels = metadata.get("labels", {})
    return Secret(
        metadata["name"],
        {key: base64.b64decode(value) for key, value in manifest.get("data", {}).items()},
        metadata["resourceVersion"],
        owner=labels.get(_PART_OF) if _CREATED_BY.items() <= labels.items() else None,
    )
