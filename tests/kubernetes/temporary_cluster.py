"""A Kubernetes cluster of three machines that exists only inside a sandbox.

The control plane and DNS run in the sandbox itself. Each machine is a nested sandbox with its own
containerd, kubelet and kube-proxy, and a bridge connects them.

`python -m tests.kubernetes.temporary_cluster` keeps one running, for debugging.
"""

import json
import secrets
import shlex
import signal
from contextlib import ExitStack, contextmanager, suppress

from tests.kubernetes.cluster import TOOLS, WAIT_SECONDS, Cluster, wait_for
from tests.kubernetes.images import PAUSE_IMAGE, RAFTQ_IMAGE, image_archives
from tests.kubernetes.sandbox import open_sandbox

_PROGRAMS = (
    "etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy",
    "coredns",
)  # fmt: skip
_MACHINES = (1, 2, 3)
_CONTROL_ADDRESS = "10.200.0.100"
_POD_NETWORKS = "10.201.0.0/16"
_SERVICE_NETWORK = "10.202.0.0/24"
_CONTAINERD_SOCKET = "/run/containerd/containerd.sock"
_VOLUMES_PER_MACHINE = 16
"""Nothing provisions volumes on demand and none is reused, so this limits the claims of a run."""
_STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {
        "name": "local",
        "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
    },
    "provisioner": "kubernetes.io/no-provisioner",
    "volumeBindingMode": "WaitForFirstConsumer",
}


@contextmanager
def temporary_cluster():
    archives = image_archives()
    with open_sandbox("control") as control, ExitStack() as machines:
        for program in _PROGRAMS:
            control.share(TOOLS / program, f"bin/{program}")
        archives = [control.share(archive, archive.name) for archive in archives]
        control.run("ip", "link", "add", "machines", "up", "type", "bridge")
        control.run("ip", "address", "add", f"{_CONTROL_ADDRESS}/24", "dev", "machines")
        cluster = _start_control_plane(control)
        _start_dns(control, cluster)
        cluster.create(_STORAGE_CLASS)
        for number in _MACHINES:
            machine = machines.enter_context(control.nested(f"machine-{number}"))
            _connect(control, machine, number)
            _start_containerd(machine, number, archives)
            _start_kubelet(machine, number, cluster)
            _start_proxy(machine, cluster)
            _create_volumes(machine, cluster)
        names = [f"node/machine-{number}" for number in _MACHINES]
        _wait_until_succeeds(control, cluster, "wait", "--for=condition=Ready", *names)
        yield cluster
        control.check_daemons()


def _address(number):
    return f"10.200.0.{number}"


def _pod_network(number):
    return f"10.201.{number}.0/24"


def _connect(control, machine, number):
    """Attach a machine to the bridge, and add the routes to its pods and to those of the others."""
    peer = ["peer", "name", "eth0", "netns", machine.name]
    control.run(
        "ip", "link", "add", machine.name, "up", "master", "machines", "type", "veth", *peer
    )
    control.run("ip", "route", "add", _pod_network(number), "via", _address(number))
    machine.run("ip", "address", "add", f"{_address(number)}/24", "dev", "eth0")
    machine.run("ip", "link", "set", "eth0", "up")
    for other in _MACHINES:
        if other != number:
            machine.run("ip", "route", "add", _pod_network(other), "via", _address(other))


def _wait_until_succeeds(sandbox, cluster, *arguments):
    def succeeds():
        sandbox.check_daemons()
        return cluster.try_kubectl(*arguments).returncode == 0

    wait_for(succeeds, f"kubectl {shlex.join(arguments)}")


def _start_control_plane(sandbox):
    token = secrets.token_hex()
    tokens = sandbox.write("tokens.csv", f"{token},admin,admin,system:masters\n")
    key = sandbox.directory / "service-accounts.key"
    sandbox.run("openssl", "genrsa", "-out", key, "2048")
    certificate = sandbox.directory / "apiserver.crt"
    server = {
        "server": f"https://{_CONTROL_ADDRESS}:6443",
        "certificate-authority": str(certificate),
    }
    settings = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "temporary", "cluster": server}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "temporary", "context": {"cluster": "temporary", "user": "admin"}}],
        "current-context": "temporary",
    }
    kubeconfig = sandbox.write("kubeconfig", json.dumps(settings))
    cluster = Cluster(RAFTQ_IMAGE, str(kubeconfig), command_prefix=sandbox.in_network())

    sandbox.start("etcd", "--data-dir=/var/lib/etcd")
    sandbox.start(
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379",
        f"--bind-address={_CONTROL_ADDRESS}",
        f"--advertise-address={_CONTROL_ADDRESS}",
        f"--cert-dir={sandbox.directory}",
        f"--token-auth-file={tokens}",
        "--authorization-mode=RBAC",
        f"--service-cluster-ip-range={_SERVICE_NETWORK}",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-account-key-file={key}",
        f"--service-account-signing-key-file={key}",
        "--kubelet-preferred-address-types=InternalIP",
    )
    _wait_until_succeeds(sandbox, cluster, "get", "--raw=/readyz")
    common = [f"--kubeconfig={kubeconfig}", "--leader-elect=false", "--secure-port=0"]
    sandbox.start("kube-scheduler", *common)
    sandbox.start(
        "kube-controller-manager",
        *common,
        f"--service-account-private-key-file={key}",
        f"--root-ca-file={certificate}",
        "--flex-volume-plugin-dir=/var/lib/volume-plugins",
    )
    return cluster


def _start_containerd(machine, number, archives):
    bridge = {
        "type": "bridge",
        "bridge": "pods",
        "isGateway": True,
        "isDefaultGateway": True,
        "hairpinMode": True,
        "ipam": {"type": "host-local", "subnet": _pod_network(number)},
    }
    network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}
    network_file = machine.write(f"{machine.name}-cni/pods.conflist", json.dumps(network))
    settings = f"""
        version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "{PAUSE_IMAGE}"
        disable_cgroup = true
        disable_apparmor = true
        disable_hugetlb_controller = true
        restrict_oom_score_adj = true
        cni.bin_dir = "/usr/lib/cni"
        cni.conf_dir = "{network_file.parent}"
    """
    settings_file = machine.write(f"{machine.name}-containerd.toml", settings)
    machine.run("mount", "--make-rshared", "/")
    machine.start("containerd", f"--config={settings_file}")
    ctr = ["ctr", f"--address={_CONTAINERD_SOCKET}", f"--connect-timeout={WAIT_SECONDS}s"]
    for archive in archives:
        machine.run(*ctr, "--namespace=k8s.io", "images", "import", archive)


def _start_kubelet(machine, number, cluster):
    settings = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": f"unix://{_CONTAINERD_SOCKET}",
        "clusterDNS": [_CONTROL_ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "volumePluginDir": "/var/lib/volume-plugins",
        # The API server has no client certificate, and only the sandbox can reach the kubelet.
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        # The sandbox has no cgroups of its own, so resource limits are not enforced.
        "featureGates": {"KubeletInUserNamespace": True},
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "failSwapOn": False,
        "makeIPTablesUtilChains": False,
        "localStorageCapacityIsolation": False,
    }
    settings_file = machine.write(f"{machine.name}-kubelet.json", json.dumps(settings))
    machine.start(
        "kubelet",
        f"--config={settings_file}",
        f"--kubeconfig={cluster.kubeconfig}",
        f"--node-ip={_address(number)}",
        f"--node-labels=topology.kubernetes.io/zone=zone-{number}",
    )


def _start_proxy(machine, cluster):
    machine.start(
        "kube-proxy",
        f"--kubeconfig={cluster.kubeconfig}",
        f"--cluster-cidr={_POD_NETWORKS}",
        # With these values, kube-proxy does not try to change limits of the whole machine.
        "--conntrack-max-per-core=0",
        "--conntrack-tcp-timeout-established=0",
        "--conntrack-tcp-timeout-close-wait=0",
        "--oom-score-adj=0",
    )


def _start_dns(sandbox, cluster):
    # The cache has the same lifetime as in clusters that kubeadm creates.
    corefile = f"""
        .:53 {{
            bind {_CONTROL_ADDRESS}
            kubernetes cluster.local {{
                kubeconfig {cluster.kubeconfig} temporary
                ttl 30
            }}
            cache 30
        }}
    """
    sandbox.start("coredns", f"-conf={sandbox.write('Corefile', corefile)}")


def _create_volumes(machine, cluster):
    paths = [f"/var/lib/volumes/{number}" for number in range(_VOLUMES_PER_MACHINE)]
    machine.run("mkdir", "--parents", *paths)
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine.name]}
    volumes = [
        {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": f"{machine.name}-{number}"},
            "spec": {
                "storageClassName": "local",
                "capacity": {"storage": "1Ti"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": path},
                "nodeAffinity": {
                    "required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}
                },
            },
        }
        for number, path in enumerate(paths)
    ]
    cluster.create(*volumes)


def main():
    with temporary_cluster() as cluster, suppress(KeyboardInterrupt):
        prefix = shlex.join(cluster.command_prefix)
        kubeconfig = f"--kubeconfig={cluster.kubeconfig}"
        print("The cluster runs until you press Ctrl-C. Use it with these commands:")
        print(f"{prefix} {TOOLS}/kubectl {kubeconfig} get pods --all-namespaces")
        print(
            f"{prefix} make test-kubernetes ARGS='{kubeconfig} --image={cluster.image}'", flush=True
        )
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        signal.pause()


if __name__ == "__main__":
    main()
