"""A stand-in for the Kubernetes API that stores Secrets and ConfigMaps, and enforces Roles.

`make test-kubernetes` runs the same programs against a real API server.
"""

import base64
import json
import ssl
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest import mock
from urllib.parse import urlsplit

from tests.support.deployment.chart import NAMESPACE, arguments_of, environment_of, pod_templates
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.tls.certified import Authority

from raftq.kubernetes import api
from raftq.kubernetes.__main__ import main


class ApiServer(HTTPServer):
    """Runs the containers of a rendered chart in this process, with their pods' permissions."""

    def __init__(self, directory):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.account = directory
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(*Authority(directory).issue("api"))
        self.socket = tls.wrap_socket(self.socket, server_side=True)
        (directory / "token").write_text("service-account")
        (directory / "namespace").write_text(NAMESPACE)
        self.stored = {"secrets": {}, "configmaps": {}}
        self.rules = []
        self.failing_methods = set()

    def secret(self, name):
        data = self.stored["secrets"][name]["data"]
        return {key: base64.b64decode(value) for key, value in data.items()}

    def put_secret(self, name, data):
        """Store a Secret as an operator would."""
        encoded = {key: base64.b64encode(value).decode() for key, value in data.items()}
        metadata = {"name": name, "resourceVersion": "1"}
        self.stored["secrets"][name] = {"metadata": metadata, "data": encoded}

    def patch_config_map(self, name, data):
        stored = self.stored["configmaps"].setdefault(name, {"metadata": {"name": name}})
        stored["data"] = stored.get("data", {}) | data

    def run_setup(self, objects, mounts=None, name="raftq"):
        pod = pod_templates(objects)["CronJob", f"{name}-setup"]["spec"]
        return self._run(objects, pod, pod["containers"][0], "", {}, mounts or {})

    def run_claim(self, objects, node, directory, **variables):
        pod = pod_templates(objects)["StatefulSet", node.rpartition("-")[0]]["spec"]
        variables["RAFTQ_DATA_DIR"] = str(directory)
        return self._run(objects, pod, pod["initContainers"][0], node, variables, {})

    def _run(self, objects, pod, container, name, variables, mounts):
        binding = objects["RoleBinding", pod["serviceAccountName"]]
        assert ("ServiceAccount", binding["subjects"][0]["name"]) in objects
        self.rules = objects["Role", binding["roleRef"]["name"]]["rules"]
        environment = environment_of(container, name) | variables
        environment["KUBERNETES_SERVICE_HOST"] = "127.0.0.1"
        environment["KUBERNETES_SERVICE_PORT"] = str(self.server_port)
        with mock.patch.object(api, "_SERVICE_ACCOUNT", self.account):
            return run_container(container, environment, mounts)


def run_container(container, environment, mounts):
    """Run a container's command in this process. `mounts` replaces parts of its arguments."""
    words = arguments_of(container)
    for old, new in mounts.items():
        words = [word.replace(old, str(new)) for word in words]
    if words[0] == "raftq":
        return raftq_inside(*words[1:], **environment).code
    assert words[:3] == ["python", "-m", "raftq.kubernetes"]
    with mock.patch.dict("os.environ", environment):
        return main(words[3:])


class _Handler(BaseHTTPRequestHandler):
    def handle_request(self):
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        status, response = self._respond(body)
        content = json.dumps(response).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_PATCH = handle_request

    def _respond(self, body):
        path = urlsplit(self.path).path.removeprefix(f"/api/v1/namespaces/{NAMESPACE}/")
        resource, _, name = path.partition("/")
        store = self.server.stored[resource]
        is_apply = self.headers["Content-Type"] == "application/apply-patch+yaml"
        verbs = {{"GET": "get", "POST": "create", "PATCH": "patch"}[self.command]}
        verbs |= {"create"} if is_apply and name not in store else set()
        if self.command in self.server.failing_methods:
            return 503, {}
        if not all(self._allows(verb, resource, name) for verb in verbs):
            return 403, {}
        if self.command == "GET":
            return (200, store[name]) if name in store else (404, {})
        if is_apply:
            self.server.patch_config_map(name, body["data"])
            return 200, store[name]
        if self.command == "POST":
            body["metadata"]["resourceVersion"] = "1"
            is_new = store.setdefault(body["metadata"]["name"], body) is body
            return (201, body) if is_new else (409, {})
        metadata = store[name]["metadata"]
        if body["metadata"]["resourceVersion"] != metadata["resourceVersion"]:
            return 409, {}
        metadata["resourceVersion"] = str(int(metadata["resourceVersion"]) + 1)
        store[name]["data"] |= body["data"]
        return 200, store[name]

    def _allows(self, verb, resource, name):
        return self.headers["Authorization"] == "Bearer service-account" and any(
            verb in rule["verbs"]
            and resource in rule["resources"]
            and name in rule.get("resourceNames", [name])
            for rule in self.server.rules
        )

    def log_message(self, *_):
        pass


@contextmanager
def api_server(directory):
    with ApiServer(directory) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
