"""etcd, the API server, the controller manager, the scheduler and CoreDNS."""

import secrets

from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tools.kubernetes.sandbox import BRIDGE, BRIDGE_ADDRESS, Sandbox

# Without kube-proxy, the Service "kubernetes" works only because the bridge has its address.
_API_SERVICE_ADDRESS = "10.96.0.1"
# The guide's mq-N.example.com is address N of this network. A test can listen there, in place of a load balancer.
_EXTERNAL_NETWORK = "10.245.0"
_ETCD = "http://127.0.0.1:2379"
_CERTIFICATE = "certificates/apiserver.crt"  # the API server creates it, with its CA
# The cache is that of a default installation. It delays the new address of a moved pod.
_COREFILE = f"""
.:53 {{
    bind {BRIDGE_ADDRESS}
    errors
    kubernetes cluster.local in-addr.arpa {{
        kubeconfig kubeconfig test
        ttl 30
    }}
    cache 30
    loadbalance
}}
example.com:53 {{
    bind {BRIDGE_ADDRESS}
    template IN A {{
        match ^mq-(?P<pod>[1-9])[.]example[.]com[.]$
        answer "{{{{ .Name }}}} 30 IN A {_EXTERNAL_NETWORK}.{{{{ .Group.pod }}}}"
    }}
    template IN AAAA {{
        rcode NOERROR
    }}
}}
"""


def start(sandbox: Sandbox) -> None:
    """Start the control plane, and return when the API server is ready."""
    _write_credentials(sandbox)
    sandbox.run(["ip", "address", "add", f"{_API_SERVICE_ADDRESS}/32", "dev", BRIDGE])
    sandbox.run(["ip", "address", "add", f"{_EXTERNAL_NETWORK}.1/24", "dev", "lo"])
    sandbox.start("etcd", ["etcd", "--data-dir=etcd", "--unsafe-no-fsync", "--log-level=warn"])
    sandbox.start("api-server", _API_SERVER)
    sandbox.await_success(["kubectl", "get", "--raw=/readyz"])
    single = ["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0"]
    keys = ["--service-account-private-key-file=accounts.key", f"--root-ca-file={_CERTIFICATE}"]
    sandbox.start("controller-manager", ["kube-controller-manager", *single, *keys])
    sandbox.start("scheduler", ["kube-scheduler", *single])
    sandbox.write("Corefile", _COREFILE)
    sandbox.start("coredns", ["coredns"])


_API_SERVER = [
    "kube-apiserver",
    f"--etcd-servers={_ETCD}",
    f"--advertise-address={BRIDGE_ADDRESS}",
    "--secure-port=443",
    "--cert-dir=certificates",
    "--token-auth-file=tokens.csv",
    "--authorization-mode=RBAC",
    "--service-cluster-ip-range=10.96.0.0/16",
    "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
    "--service-account-key-file=accounts.key",
    "--service-account-signing-key-file=accounts.key",
    "--kubelet-preferred-address-types=InternalIP",
]


def _write_credentials(sandbox: Sandbox) -> None:
    """Write the key for service account tokens, and one administrator's login for all components and clients."""
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    sandbox.write("accounts.key", pem.decode())
    token = secrets.token_hex(16)
    sandbox.write("tokens.csv", f"{token},admin,admin,system:masters\n")
    server = {"server": f"https://{BRIDGE_ADDRESS}", "certificate-authority": _CERTIFICATE}
    config: dict[str, object] = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    sandbox.write("kubeconfig", config).chmod(0o600)
