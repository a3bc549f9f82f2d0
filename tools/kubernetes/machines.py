"""The cluster's machines: each is a kubelet and a containerd, with a host name and system folders of its own.

The machines share the sandbox's network, and their pods share its bridge. Pods have no cgroups, and so no limits.
"""

from collections.abc import Sequence
from pathlib import Path

from tools.kubernetes import images
from tools.kubernetes.sandbox import BRIDGE, BRIDGE_ADDRESS, Sandbox

NUMBERS = range(1, 6)

_FIRST_KUBELET_PORT = 10250
_BOOT = """
hostname {name}
for folder in var/lib var/log run; do
    mkdir -p {name}/$folder
    mount --bind {name}/$folder /$folder
done
mount --make-rshared /
containerd --config {name}/containerd.toml &
until [ -S /run/containerd/containerd.sock ]; do sleep 0.2; done
exec kubelet --config {name}/kubelet.json --kubeconfig kubeconfig --node-ip {address} --housekeeping-interval 1m
"""
# Unpacking the images on each machine would take minutes. Only the databases change later, so the rest can be links.
_COPY_IMAGES = """
mkdir -p {target}/var/lib
cp --archive --link {source}/var/lib/containerd {target}/var/lib
for database in $(cd {source} && echo var/lib/containerd/*/*.db); do
    cp --remove-destination {source}/$database {target}/$database
done
"""
_CONTAINERD = """
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
disable_cgroup = true
disable_apparmor = true
disable_hugetlb_controller = true
restrict_oom_score_adj = true
stats_collect_period = 3600

[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{plugins}"
conf_dir = "{network}"

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = {{ BinaryName = "{runc}" }}
"""


def start(sandbox: Sandbox, archives: dict[str, Path]) -> None:
    """Start the machines with these images, and return when all are ready."""
    runc = sandbox.write("runc", '#!/bin/sh\nexec runc --rootless=true "$@"\n')
    runc.chmod(0o755)
    first, *others = NUMBERS
    _boot(sandbox, first, runc)
    for image, archive in archives.items():
        load(sandbox, image, archive, [first])
    for number in others:
        sandbox.run(["sh", "-ec", _COPY_IMAGES.format(source=_name(first), target=_name(number))])
        _boot(sandbox, number, runc)
    for number in NUMBERS:
        sandbox.await_success(["kubectl", "wait", "--for=condition=Ready", f"node/{_name(number)}"])


def load(sandbox: Sandbox, image: str, archive: Path, numbers: Sequence[int] = NUMBERS) -> None:
    """Give these machines the image in ``archive``, under the name ``image``."""
    for number in numbers:
        ctr = ["ctr", f"--address={_name(number)}/run/containerd/containerd.sock", "--namespace=k8s.io"]
        sandbox.await_success([*ctr, "version"])
        sandbox.run([*ctr, "images", "import", f"--index-name={image}", "-"], stdin=archive)


def _name(number: int) -> str:
    return f"machine-{number}"


def _boot(sandbox: Sandbox, number: int, runc: Path) -> None:
    name = _name(number)
    sandbox.run(["mkdir", "-p", f"{name}/network"])
    network = sandbox.write(f"{name}/network/pods.conflist", _network(number)).parent
    plugins = sandbox.programs / "conda/lib/cni"
    sandbox.write(
        f"{name}/containerd.toml", _CONTAINERD.format(pause=images.PAUSE, plugins=plugins, network=network, runc=runc)
    )
    sandbox.write(f"{name}/kubelet.json", _kubelet(number))
    script = _BOOT.format(name=name, address=BRIDGE_ADDRESS)
    sandbox.start(name, ["unshare", "--mount", "--uts", "sh", "-ec", script])


def _network(number: int) -> dict[str, object]:
    addresses = {
        "subnet": "10.244.0.0/16",
        "rangeStart": f"10.244.{number}.1",
        "rangeEnd": f"10.244.{number}.254",
        "gateway": BRIDGE_ADDRESS,
    }
    ipam = {"type": "host-local", "ranges": [[addresses]], "routes": [{"dst": "0.0.0.0/0", "gw": BRIDGE_ADDRESS}]}
    return {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": BRIDGE, "ipam": ipam}]}


def _kubelet(number: int) -> dict[str, object]:
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "port": _FIRST_KUBELET_PORT + number,
        "healthzPort": 0,
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [BRIDGE_ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        # A changed Secret reaches its pods within this time, instead of a minute.
        "syncFrequency": "15s",
        # There is no registry to pull a deleted image from, and the disk is the computer's.
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"memory.available": "1Mi"},
        # The rest is what a user namespace needs.
        "featureGates": {"KubeletInUserNamespace": True},
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "oomScoreAdj": 0,
        "makeIPTablesUtilChains": False,
        "localStorageCapacityIsolation": False,
        "failSwapOn": False,
    }
