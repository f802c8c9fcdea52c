"""A Kubernetes node in a sandbox: containerd, kubelet, kube-proxy, CoreDNS, the scheduler and the controllers."""

from __future__ import annotations

import hashlib
import io
import json
import platform
import shutil
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import pytest

from tests.containers.cgroups import own_cgroups
from tests.containers.compose import require_tool
from tests.containers.kubernetes.control_plane import ControlPlane
from tests.containers.kubernetes.sandbox import ADDRESS, SUBNET
from tests.containers.podman import Podman
from tests.prerequisites import require_program, skip_loudly
from tests.timeouts import until

CNI_PLUGINS: Final = Path("/usr/lib/cni")
PAUSE_IMAGE: Final = "localhost/pause:test"
ZONE: Final = "zone-a"

CONTAINERD_CONFIG: Final = """
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause_image}"
disable_apparmor = true
# Lowering a process's OOM score needs CAP_SYS_RESOURCE, and would favor the test over the host's processes.
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{cni_plugins}"
conf_dir = "{cni_config}"
"""
COREFILE: Final = """
cluster.local:53 {{
    bind {address}
    kubernetes cluster.local {{
        kubeconfig {kubeconfig} test
    }}
    cache 30
}}
"""
CNI_CONFIG: Final = {
    "cniVersion": "1.0.0",
    "name": "pods",
    "plugins": [
        {
            "type": "bridge",
            "bridge": "cni0",
            "isDefaultGateway": True,
            "hairpinMode": True,
            "ipam": {"type": "host-local", "ranges": [[{"subnet": SUBNET, "gateway": ADDRESS}]]},
        }
    ],
}
KUBELET_CONFIG: Final = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [ADDRESS],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "failSwapOn": False,
    "failCgroupV1": False,
    "oomScoreAdj": 0,
    "volumePluginDir": "/var/lib/kubelet/volume-plugins",
    # Fail instead of changing a sysctl.
    "protectKernelDefaults": True,
    # The host's memory and disk usage must not evict pods or delete images.
    "evictionHard": {"memory.available": "0%", "nodefs.available": "0%", "imagefs.available": "0%"},
    "imageGCHighThresholdPercent": 100,
    "localStorageCapacityIsolation": False,
}


def require_node() -> None:
    """Skip the test unless this machine can run a kubelet in a sandbox."""
    for program in ("containerd", "runc", "catatonit", "iptables"):
        require_program(program, program)
    if not CNI_PLUGINS.exists():
        skip_loudly("the CNI plugins are not installed: apt-get install containernetworking-plugins")
    if "memory" not in own_cgroups():
        # No installation can change this, so it must not fail CI. The release check reports the skip.
        pytest.skip("the sandbox can confine a kubelet only on a machine with cgroup v1")


class KubernetesNode:
    """Starts everything that runs pods for a control plane, and waits until the node is ready."""

    def __init__(self, control_plane: ControlPlane) -> None:
        self.control_plane = control_plane
        self.sandbox = control_plane.sandbox
        cni_config = control_plane.write("cni/pods.conflist", json.dumps(CNI_CONFIG)).parent
        config = CONTAINERD_CONFIG.format(
            pause_image=PAUSE_IMAGE, cni_plugins=CNI_PLUGINS, cni_config=cni_config
        )
        self.sandbox.start(
            "containerd", "containerd", "--config", control_plane.write("containerd.toml", config)
        )
        self._start("kube-scheduler", "--leader-elect=false")
        self._start(
            "kube-controller-manager",
            "--leader-elect=false",
            f"--root-ca-file={control_plane.certificate}",
            "--pvclaimbinder-sync-period=2s",
        )
        until(lambda: not self.sandbox.run("ctr", "version", check=False).returncode, "containerd")
        self.ctr("images", "import", _write_pause_image(control_plane.directory / "pause.tar"))
        self._start(
            "kubelet",
            f"--config={control_plane.write('kubelet.json', json.dumps(KUBELET_CONFIG))}",
            f"--node-ip={ADDRESS}",
            f"--node-labels=topology.kubernetes.io/zone={ZONE}",
        )
        # The size of the connection tracking table is global, so kube-proxy must leave it unchanged.
        self._start("kube-proxy", f"--cluster-cidr={SUBNET}", "--conntrack-max-per-core=0")
        corefile = COREFILE.format(address=ADDRESS, kubeconfig=control_plane.kubeconfig)
        self.sandbox.start(
            "coredns", require_tool("coredns"), "-conf", control_plane.write("Corefile", corefile)
        )
        until(self._is_schedulable, "the Kubernetes node")

    def _start(self, name: str, *args: str) -> None:
        control_plane = self.control_plane
        self.sandbox.start(name, require_tool(name), f"--kubeconfig={control_plane.kubeconfig}", *args)

    def _is_schedulable(self) -> bool:
        return any(not node["spec"].get("taints") for node in self.control_plane.get("nodes")["items"])

    def ctr(self, *args: str | Path) -> str:
        return self.sandbox.run("ctr", "--namespace=k8s.io", *args).stdout

    def load_image(self, podman: Podman, name: str) -> None:
        """Copy an image from Podman to containerd."""
        archive = self.control_plane.directory / "image.tar"
        podman.run("save", "--format=docker-archive", f"--output={archive}", name)
        self.ctr("images", "import", archive)
        archive.unlink()

    def create_volumes(self, count: int) -> None:
        """Create empty local volumes, owned by root like a new disk, in the default storage class."""
        storage_class = {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {
                "name": "local",
                "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
            },
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
        self.control_plane.apply(storage_class, *(self._volume(f"volume-{index}") for index in range(count)))

    def _volume(self, name: str) -> Mapping[str, Any]:
        path = self.control_plane.directory / "volumes" / name
        path.mkdir(parents=True)
        is_node = {"key": "kubernetes.io/hostname", "operator": "Exists"}
        return {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": name},
            "spec": {
                "storageClassName": "local",
                "capacity": {"storage": "100Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": str(path)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [is_node]}]}},
            },
        }


def _write_pause_image(archive: Path) -> Path:
    """Write the image that holds a pod's namespaces. Debian's catatonit is static and has a pause mode."""
    layer = _tar({"pause": Path(shutil.which("catatonit") or "catatonit").read_bytes()})
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "os": "linux",
        "config": {"Entrypoint": ["/pause", "-P"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [PAUSE_IMAGE], "Layers": ["layer.tar"]}]
    files = {"layer.tar": layer, "config.json": json.dumps(config).encode()}
    archive.write_bytes(_tar({**files, "manifest.json": json.dumps(manifest).encode()}))
    return archive


def _tar(files: Mapping[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            member.mode = 0o755
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()
