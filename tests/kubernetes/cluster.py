"""Runs kubectl and Helm against one explicitly named Kubernetes cluster."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.deployment.files import ROOT
from tests.support.real_nodes.nodes import wait_until

TOOLS = ROOT / "build" / "tools" / "kubernetes" / "bin"
WAIT_SECONDS = 600
_POLL_SECONDS = 2
_CONTEXT_FLAGS = {"kubectl": "--context", "helm": "--kube-context"}


def wait_for(condition, what):
    """Poll slowly for a condition whose check starts a process."""
    wait_until(condition, what, WAIT_SECONDS, _POLL_SECONDS)


@dataclass(frozen=True)
class Cluster:
    image: str
    """raftq's image, as the cluster's nodes know it."""
    kubeconfig: str | None = None
    context: str | None = None
    namespace: str = "default"
    command_prefix: list[str] = field(default_factory=list)
    """Enters the network of the temporary cluster."""

    def __post_init__(self):
        assert self.kubeconfig or self.context, "the current context is never used implicitly"

    @property
    def is_temporary(self):
        return bool(self.command_prefix)

    def try_kubectl(self, *arguments, stdin=""):
        return _run([*self._command("kubectl"), *arguments], stdin)

    def kubectl(self, *arguments, stdin=""):
        return _output(self.try_kubectl(*arguments, stdin=stdin))

    def try_helm(self, *arguments, stdin=""):
        return _run([*self._command("helm"), *arguments], stdin)

    def helm(self, *arguments, stdin=""):
        return _output(self.try_helm(*arguments, stdin=stdin))

    def shell(self, script, directory):
        """Run a script in which `kubectl` and `helm` use this cluster and namespace."""
        functions = [
            f'{program}() {{ {shlex.join(self._command(program))} "$@"; }}'
            for program in _CONTEXT_FLAGS
        ]
        return _output(_run(["bash", "-ec", "\n".join([*functions, script])], "", directory))

    def get(self, *arguments):
        return json.loads(self.kubectl("get", "--output=json", *arguments))

    def create(self, *objects):
        listing = {"apiVersion": "v1", "kind": "List", "items": objects}
        self.kubectl("create", "--filename=-", stdin=json.dumps(listing))

    def machines(self):
        """Return the names of the Kubernetes nodes that accept every pod."""
        nodes = self.get("nodes")["items"]
        return [node["metadata"]["name"] for node in nodes if not node["spec"].get("taints")]

    def describe(self):
        """Return the namespace's pods, warnings and latest log lines."""
        commands = [
            ["get", "pods,jobs,persistentvolumeclaims", "--output=wide"],
            ["events", "--types=Warning"],
        ]
        for pod in self.kubectl("get", "pods", "--output=name").split():
            commands.append(["logs", pod, "--all-containers", "--prefix", "--tail=25"])
        return "\n".join(self.try_kubectl(*command).stdout for command in commands)

    def _command(self, program):
        path = shutil.which(program, path=TOOLS) or shutil.which(program)
        assert path, f"{program} is not installed"
        command = [*self.command_prefix, path, f"--namespace={self.namespace}"]
        if self.kubeconfig:
            command.append(f"--kubeconfig={Path(self.kubeconfig).expanduser().resolve()}")
        if self.context:
            command.append(f"{_CONTEXT_FLAGS[program]}={self.context}")
        return command


def _run(command, stdin, directory=None):
    # Variables such as HELM_KUBEAPISERVER would select another cluster.
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith("HELM_KUBE")
    }
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    return subprocess.run(
        command,
        cwd=directory,
        env=environment,
        input=stdin,
        capture_output=True,
        text=True,
        timeout=2 * WAIT_SECONDS,
    )


def _output(done):
    assert done.returncode == 0, f"{done.args}: {done.stdout[-3_000:]}{done.stderr[-3_000:]}"
    return done.stdout
