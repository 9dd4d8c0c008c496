"""A release of the chart in a namespace of its own, with workers, a load and a client."""

import hashlib
import json
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

from tests.kubernetes.cluster import WAIT_SECONDS, wait_for
from tests.support.deployment.files import DEPLOY

CHART = DEPLOY / "helm" / "raftq"
NODES = ("raftq-0", "raftq-1", "raftq-2")
TIMEOUT = f"--timeout={WAIT_SECONDS}s"
_TASKS_PER_PHASE = 50
_APPLICATION = {
    "env": [{"name": "PYTHONPATH", "value": "/application"}],
    "volumes": [{"name": "application", "configMap": {"name": "application"}}],
    "volumeMounts": [{"name": "application", "mountPath": "/application"}],
}


@contextmanager
def new_namespace(cluster):
    """Return the cluster with a new namespace that enforces Pod Security `restricted`."""
    name = f"raftq-test-{uuid4().hex[:8]}"
    labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
    metadata = {"name": name, "labels": labels}
    cluster.create({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
    try:
        yield replace(cluster, namespace=name)
    finally:
        # If a pod stops slowly, the namespace remains for half of the nodes' long grace period.
        nodes = ["statefulsets", "--all", f"--namespace={name}", "--cascade=foreground"]
        cluster.kubectl("delete", *nodes, TIMEOUT)
        cluster.kubectl("delete", "namespace", name, TIMEOUT)


class Installation:
    def __init__(self, cluster):
        self.cluster = cluster
        self.chart = CHART
        self.acknowledged = []
        repository, _, tag = cluster.image.rpartition(":")
        worker = {"image": cluster.image, "app": "load:app", **_APPLICATION}
        self.values = {
            "image": {"repository": repository, "tag": tag},
            "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
            "storage": {"size": "1Gi"},
            "workers": {"load": worker},
            "tokens": {"producer": {"role": "produce", "queues": ["load"]}},
        }
        if len(cluster.machines()) < len(NODES):
            self.values["antiAffinity"] = "preferred"
        source = Path(__file__).with_name("load.py")
        cluster.kubectl("create", "configmap", "application", f"--from-file={source}")

    def try_helm(self, command, *options, **values):
        arguments = [command, "raftq", self.chart, "--values=-", TIMEOUT, *options]
        return self.cluster.try_helm(*arguments, stdin=json.dumps(self.values | values))

    def helm(self, command, *options, **values):
        """Install or upgrade the release. Later commands keep `values`."""
        done = self.try_helm(command, *options, **values)
        assert done.returncode == 0, done.stderr
        self.values |= values

    def uninstall(self):
        """Uninstall the release as the manual describes, and wait until its nodes are gone."""
        self.cluster.helm("uninstall", "raftq", "--wait=legacy", "--cascade=foreground", TIMEOUT)
        # Helm can return while the pods are still terminating.
        wait_for(lambda: not self.pods(), "the pods have stopped")

    def start_client(self):
        """Start the pod with the admin token, in which commands run by default."""
        self.cluster.create(self._pod("client", "raftq-operator", "sleep", "infinity"))
        self.wait_until_ready("client")

    def execute(self, *command, pod="client", stdin=""):
        return self.cluster.kubectl("exec", "--stdin", pod, "--", *command, stdin=stdin)

    def raftq(self, *arguments, pod="client"):
        return json.loads(self.execute("raftq", *arguments, "--json", pod=pod))

    def status(self):
        """Wait until there is a leader and all nodes are reachable, and return the status."""
        statuses = []

        def is_healthy():
            command = ["exec", "client", "--", "raftq", "cluster", "status", "--json"]
            done = self.cluster.try_kubectl(*command)
            if done.returncode != 0:
                return False
            statuses.append(json.loads(done.stdout))
            return all(node["reachable"] for node in statuses[-1]["nodes"])

        wait_for(is_healthy, "a leader that reaches all nodes")
        return statuses[-1]

    def pods(self, name="raftq"):
        listed = self.cluster.get("pods", f"--selector=app.kubernetes.io/name={name}")
        return {pod["metadata"]["name"]: pod for pod in listed["items"]}

    def pod_ids(self, name="raftq"):
        return {pod["metadata"]["uid"] for pod in self.pods(name).values()}

    def delete_pods(self, *names):
        """Delete pods of nodes, and wait until they are gone.

        kubectl's own wait can hang if a StatefulSet reuses the name at once.
        """
        deleted = {self.pods()[name]["metadata"]["uid"] for name in names}
        self.cluster.kubectl("delete", "pod", *names, "--wait=false")
        wait_for(lambda: deleted.isdisjoint(self.pod_ids()), "the end of the deleted pods")

    def wait_until_ready(self, *names):
        """Wait for pods by name. `kubectl wait` fails if a deleted predecessor ends meanwhile."""

        def ready_names():
            return {
                pod["metadata"]["name"]
                for pod in self.cluster.get("pods")["items"]
                for condition in pod["status"].get("conditions", ())
                if (condition["type"], condition["status"]) == ("Ready", "True")
                and "deletionTimestamp" not in pod["metadata"]
            }

        wait_for(lambda: ready_names() >= set(names), f"the readiness of {', '.join(names)}")

    def wait_until_running(self, name):
        for condition in ("create", "jsonpath={.status.phase}=Running"):
            self.cluster.kubectl("wait", f"--for={condition}", f"pod/{name}", TIMEOUT)

    def credentials(self):
        """Return a hash of each Secret, so that a failure prints no keys."""
        listed = self.cluster.get("secrets", "--field-selector=type!=helm.sh/release.v1")
        return {
            secret["metadata"]["name"]: _sha256(json.dumps(secret["data"], sort_keys=True))
            for secret in listed["items"]
        }

    @contextmanager
    def under_load(self):
        """Enqueue tasks before, during and after the block, and then check all results.

        The producer exits at its first error, which fails the test.
        """
        name = f"producer-{uuid4().hex[:8]}"
        self.cluster.create(
            self._pod(name, "producer", "python", "-c", "import load; load.produce()")
        )
        try:
            self.wait_until_ready(name)
            self._wait_for_more_tasks(name)
            yield
            self._wait_for_more_tasks(name)
            self.cluster.kubectl("exec", name, "--", "touch", "/tmp/stop")
            wait_for(lambda: self._producer_phase(name) == "Succeeded", "the producer's exit")
            produced = self._produced(name)
        finally:
            self.cluster.kubectl("delete", "pod", name, TIMEOUT)
        self.acknowledged += produced
        self.check_results()
        slowest = max(task["seconds"] for task in produced)
        print(f"{len(produced)} tasks were acknowledged; the slowest enqueue took {slowest} s.")

    def check_results(self):
        """Check the result of every task that was acknowledged since the installation."""
        expected = {task["id"]: _sha256(task["text"]) for task in self.acknowledged}
        assert len(expected) == len(self.acknowledged) > 0
        program = "import load; load.print_results()"
        results = json.loads(self.execute("python", "-c", program, stdin=json.dumps([*expected])))
        wrong = {task: results[task] for task in expected if results[task] != expected[task]}
        assert not wrong, f"{len(wrong)} of {len(expected)} tasks are lost or have a wrong result"
        print(f"All {len(expected)} results are correct.")

    def _produced(self, producer):
        lines = self.cluster.kubectl("logs", producer).splitlines()
        return [json.loads(line) for line in lines if line.startswith('{"id"')]

    def _producer_phase(self, producer):
        phase = self.cluster.get("pod", producer)["status"]["phase"]
        assert phase != "Failed", self.cluster.kubectl("logs", producer, "--tail=40")
        return phase

    def _wait_for_more_tasks(self, producer):
        target = len(self._produced(producer)) + _TASKS_PER_PHASE

        def has_progressed():
            assert self._producer_phase(producer) == "Running"
            return len(self._produced(producer)) >= target

        wait_for(has_progressed, f"{target} acknowledged tasks")

    def _pod(self, name, secret, *command):
        variables = {
            "RAFTQ_ADDRESSES": f"raftq.{self.cluster.namespace}.svc:7601",
            "RAFTQ_TLS_CA": "/run/raftq/ca.crt",
            "RAFTQ_TOKEN_FILE": "/run/raftq/token",
        }
        container = {
            "name": "main",
            "image": self.cluster.image,
            "imagePullPolicy": "IfNotPresent",
            "command": command,
            "env": [
                *_APPLICATION["env"],
                *({"name": name, "value": value} for name, value in variables.items()),
            ],
            "volumeMounts": [
                *_APPLICATION["volumeMounts"],
                {"name": "raftq", "mountPath": "/run/raftq"},
            ],
            "securityContext": {
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
            },
        }
        spec = {
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
            "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [container],
            "volumes": [
                *_APPLICATION["volumes"],
                {"name": "raftq", "secret": {"secretName": secret}},
            ],
        }
        return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def _sha256(text):
    return hashlib.sha256(text.encode()).hexdigest()
