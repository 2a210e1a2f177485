"""Run Kubernetes on three test hosts, each with a kubelet and containerd. Needs root.

The first host also runs CoreDNS and the control plane, which stores its objects in Tercet. The pods of host N
have addresses in 10.1.N.0/24. Headless Services need no kube-proxy.
"""

from __future__ import annotations

import ctypes
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from tests.support.e2e.container_image import image_archive
from tests.support.e2e.debian_roots import BASH, engines_root
from tests.support.e2e.systemd_hosts import SystemdHost, booted_host, private_network
from tests.support.paths import TOOLS

#: Two tags of the same image, which every node has. The kubelet would pull the tag "latest".
IMAGE: Final = "localhost/tercet:1"
NEXT_IMAGE: Final = "localhost/tercet:2"
CONTROL_PLANE_NODE: Final = "host1"
STEP_SECONDS: Final = 600

_NODE_NUMBERS: Final = (1, 2, 3)
_VOLUMES_PER_NODE: Final = 8  # a released volume is not used again
_PROGRAMS: Final = TOOLS / "kubernetes"
_CLONE_NEWNS: Final = 0x20000

_CONTAINERD_CONFIG: Final = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
cni.bin_dir = "/usr/lib/cni"
disable_apparmor = true
restrict_oom_score_adj = true
containerd.runtimes.runc.runtime_type = "io.containerd.runc.v2"
containerd.runtimes.runc.options.SystemdCgroup = true
"""
_KUBELET_CONFIG: Final = """
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.0.0.1]
clusterDomain: cluster.local
cgroupDriver: systemd
makeIPTablesUtilChains: false
# The disk and the swap space belong to the machine.
failSwapOn: false
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 0%}
"""
#: The kubelet tries to set these for the whole machine, unless it reads these values.
_KERNEL_SETTINGS: Final = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}
#: Records are cached for 30 s, which the manifest's minReadySeconds allows for.
_COREFILE: Final = """
.:53 {
    kubernetes cluster.local in-addr.arpa {
        kubeconfig kubeconfig test
        ttl 30
    }
    cache 30
}
"""
_STORAGE_CLASS: Final = """
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
"""
_VOLUME: Final = """
apiVersion: v1
kind: PersistentVolume
metadata:
  name: {name}
spec:
  storageClassName: local
  capacity:
    storage: 8Gi
  accessModes: [ReadWriteOnce]
  local:
    path: /volumes/{name}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions:
            - key: kubernetes.io/hostname
              operator: In
              values: [{node}]
"""


def shell(script: str) -> None:
    """Run a Bash script on the workstation. Its processes end with it."""
    command = ["unshare", "--pid", "--kill-child", *BASH, script]
    subprocess.run(command, stdin=subprocess.DEVNULL, check=True, timeout=STEP_SECONDS)


def kubectl(arguments: str, stdin: str = "") -> str:
    command = ["kubectl", *arguments.split()]
    return subprocess.check_output(command, input=stdin, text=True, timeout=STEP_SECONDS)


@contextmanager
def kubernetes_cluster() -> Iterator[dict[str, SystemdHost]]:
    """Yield the nodes by name. The current directory gets the configuration, and each node's /var/log.

    This changes the environment and the resolver of the process for good, so call it only from a script.
    """
    root = engines_root()
    shutil.copy(image_archive(), "tercet.tar")
    _configure_workstation()
    with private_network(), ExitStack() as stack:
        nodes = {}
        for number in _NODE_NUMBERS:
            logs = Path(f"host{number}")
            (logs / "journal").mkdir(parents=True)
            binds = {Path.cwd(): "/cluster", _PROGRAMS: "/usr/local", logs: "/var/log"}
            node = stack.enter_context(booted_host(root, number, binds))
            nodes[node.name] = node
            _connect_pods(node, number)
            _start_containerd(node)
        Path("tercet.tar").unlink()
        _start_control_plane(nodes[CONTROL_PLANE_NODE])
        kubectl("create -f -", _STORAGE_CLASS)
        for node in nodes.values():
            _start_kubelet(node)
            _create_volumes(node)
        yield nodes


def _configure_workstation() -> None:
    os.environ["PATH"] = f"{_PROGRAMS / 'bin'}:{os.environ['PATH']}:/usr/sbin"
    os.environ["KUBECONFIG"] = str(Path("kubeconfig").resolve())
    os.environ["KUBECACHEDIR"] = str(Path("kubectl-cache").resolve())
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "cannot create a mount namespace; run this as root")
    shell("""
        mount --make-rprivate /
        echo 'nameserver 10.0.0.1' > resolv.conf
        echo 'hosts: files dns' > nsswitch.conf
        for file in resolv.conf nsswitch.conf; do mount --bind $file /etc/$file; done

        tercet certs --out pki --member api=10.0.0.1 > /dev/null
        echo secret,admin,admin,system:masters > pki/tokens
        kubectl config set-cluster test --server https://10.0.0.1:6443 --certificate-authority pki/ca.crt
        kubectl config set-credentials admin --token secret
        kubectl config set-context test --cluster test --user admin
        kubectl config use-context test
    """)


def _connect_pods(node: SystemdHost, number: int) -> None:
    """Give the node's pods a subnet, with routes to the other pods and from the workstation."""
    node.run("systemctl stop docker.socket docker; nft flush ruleset")  # Docker drops forwarded packets
    subnet = f"10.1.{number}.0/24"
    bridge = {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": subnet}}
    network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}
    (node.root / "etc/cni/net.d/10-pods.conflist").write_text(json.dumps(network))
    shell(f"ip route add {subnet} via {node.address}")
    for other in set(_NODE_NUMBERS) - {number}:
        node.run(f"ip route add 10.1.{other}.0/24 via 10.0.0.{other}")


def _start_containerd(node: SystemdHost) -> None:
    (node.root / "etc/containerd/config.toml").write_text(_CONTAINERD_CONFIG)
    node.run(f"""
        systemctl restart containerd
        export CONTAINERD_NAMESPACE=k8s.io
        tar -C /usr/bin -hc catatonit | podman import --change 'CMD ["/catatonit", "-P"]' - localhost/pause:1
        podman save localhost/pause:1 | ctr images import -
        ctr images import /cluster/tercet.tar
        ctr images tag localhost/tercet:latest {IMAGE} {NEXT_IMAGE}
    """)


def _start_control_plane(node: SystemdHost) -> None:
    Path("Corefile").write_text(_COREFILE)
    node.run(f"""
        cd /cluster
        start() {{ systemd-run --same-dir --unit $1 --property Restart=on-failure "$@"; }}
        start ctr --namespace k8s.io run --net-host {IMAGE} store tercet
        start kube-apiserver --etcd-servers http://127.0.0.1:2379 --token-auth-file pki/tokens \
            --tls-cert-file pki/api.crt --tls-private-key-file pki/api.key \
            --service-account-key-file pki/api.crt --service-account-signing-key-file pki/api.key \
            --service-account-issuer https://api --service-cluster-ip-range 10.96.0.0/24 \
            --kubelet-preferred-address-types InternalIP
        until kubectl --kubeconfig kubeconfig get --raw /readyz; do sleep 3; done
        start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0
        start kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
        start coredns
    """)


def _start_kubelet(node: SystemdHost) -> None:
    (node.root / "etc/kubelet.yaml").write_text(_KUBELET_CONFIG)
    for setting, value in _KERNEL_SETTINGS.items():
        node.run(f"file=$(mktemp); echo {value} > $file; mount --bind $file /proc/sys/{setting}")
    node.run(f"""
        ln -sf null /dev/kmsg  # the kubelet requires a kernel log
        systemd-run --unit kubelet kubelet --kubeconfig /cluster/kubeconfig --config /etc/kubelet.yaml \
            --node-ip {node.address} --housekeeping-interval 60s
    """)
    for state in ("create", "condition=Ready"):
        kubectl(f"wait node/{node.name} --for {state} --timeout 3m")


def _create_volumes(node: SystemdHost) -> None:
    names = [f"{node.name}-{number}" for number in range(_VOLUMES_PER_NODE)]
    for name in names:
        (node.root / "volumes" / name).mkdir(parents=True)
    kubectl("create -f -", "---".join(_VOLUME.format(name=name, node=node.name) for name in names))
