"""Renders the Helm chart."""

import functools
import json
import shutil
import subprocess

import pytest
import yaml
from tests.support.deployment.files import DEPLOY, ROOT

CHART = DEPLOY / "helm" / "raftq"
NAMESPACE = "tasks"
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


def helm(*arguments, values=None):
    """Run Helm with these values, and return the finished process."""
    program = shutil.which("helm", path=ROOT / "build/tools/bin") or shutil.which("helm")
    if program is None:
        pytest.skip("Helm is not installed (make helm)")
    return subprocess.run(
        [program, *map(str, arguments), "--values", "-", "--kube-version", "1.34.0"],
        input=json.dumps(values or {}),
        capture_output=True,
        text=True,
        timeout=180,
    )


def render_text(values=None, release="raftq", namespace=NAMESPACE):
    return _render(json.dumps(values), release, namespace)


@functools.cache
def _render(values, release, namespace):
    done = helm("template", release, CHART, "--namespace", namespace, values=json.loads(values))
    assert done.returncode == 0, done.stderr
    return done.stdout


def objects_of(text):
    """Return the objects of a rendering by kind and name. No object may appear twice."""
    documents = [document for document in yaml.load_all(text, _LOADER) if document]
    objects = {(x["kind"], x["metadata"]["name"]): x for x in documents}
    assert len(objects) == len(documents)
    return objects


def render(values=None, release="raftq"):
    return objects_of(render_text(values, release))


def pod_templates(objects):
    """Return the template of everything that runs pods, by kind and name."""
    templates = {}
    for (kind, name), resource in objects.items():
        if kind == "Pod":
            templates[kind, name] = resource
        elif kind == "CronJob":
            templates[kind, name] = resource["spec"]["jobTemplate"]["spec"]["template"]
        elif "template" in resource.get("spec", {}):
            templates[kind, name] = resource["spec"]["template"]
    return templates


def environment_of(container, pod=""):
    """Return a container's environment, as the kubelet computes it."""
    fields = {"metadata.name": pod, "metadata.namespace": NAMESPACE}
    environment = {}
    for variable in container.get("env", []):
        source = variable.get("valueFrom")
        value = fields[source["fieldRef"]["fieldPath"]] if source else variable["value"]
        environment[variable["name"]] = _expand(value, environment)
    return environment


def arguments_of(container):
    environment = environment_of(container)
    return [_expand(word, environment) for word in container.get("command") or container["args"]]


def _expand(text, environment):
    for name, value in environment.items():
        text = text.replace(f"$({name})", value)
    return text
