"""Generates the plain manifests from the Helm chart; `make manifests` runs this module."""

import re

import yaml
from tests.support.deployment.chart import CHART, render_text
from tests.support.deployment.files import DEPLOY

_HEADER = "# `make manifests` generates this file from deploy/helm/raftq. Do not edit it.\n"
_WORKER = {"image": "your-application:1.0", "app": "mail:app", "keda": {"enabled": True}}
# A Job cannot be changed. Here it keeps its name, and is deleted before the next `kubectl apply`.
_VALUES = {"extraGroups": [1], "workers": {"mail": _WORKER}, "jobs": {"ttlSeconds": 3600}}
_PROMETHEUS = {"enabled": True, "prometheusAddress": "http://prometheus.monitoring.svc:9090"}
_PATHS = {
    "add-group.yaml": "groups/add-group-1.yaml",
    "workers.yaml": "keda/worker.yaml",
    "declare.yaml": "keda/declare.yaml",
    "keda.yaml": "keda/scaled-object.yaml",
}


def generate():
    """Return the content of each generated file by its path."""
    files = {}
    for template, name, text in _documents(_VALUES):
        default = "groups/group-1.yaml" if name.startswith("raftq-g1") else template
        files.setdefault(_PATHS.get(template, default), []).append(text)
    documents = _documents({"workers": {"mail": _WORKER | {"keda": _PROMETHEUS}}})
    scaled = [text for template, _, text in documents if template == "keda.yaml"]
    files["keda/scaled-object-prometheus.yaml"] = scaled
    manifests = {DEPLOY / "kubernetes" / path: "---\n".join(texts) for path, texts in files.items()}
    alerts = (DEPLOY / "prometheus/alerts.yml").read_text()
    copied = "# `make manifests` copies this file from deploy/prometheus. Do not edit it.\n"
    return {path: _HEADER + text for path, text in manifests.items()} | {
        CHART / "files/alerts.yml": copied + alerts
    }


def _documents(values):
    """Yield the template, the object's name and the text of each rendered document."""
    parts = re.split(r"(?m)^---\n# Source: raftq/templates/(.*)\n", render_text(values))
    for template, text in zip(parts[1::2], parts[2::2], strict=True):
        text = re.sub(
            r"(?m)^(  name: (raftq-setup|raftq-g1-add|mail-declare))-[0-9a-f]{8}$", r"\1", text
        )
        text = text.replace("raftq.tasks.svc", "raftq.NAMESPACE.svc").strip() + "\n"
        yield template, yaml.safe_load(text)["metadata"]["name"], text


if __name__ == "__main__":
    for path, content in generate().items():
        path.write_text(content)
