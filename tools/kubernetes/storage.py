"""The default storage class, with a provisioner that gives each claim a folder.

Every machine can mount every volume, like a cloud's network disks. So a pod can move when its machine is drained.
"""

from tools.kubernetes.sandbox import Sandbox

_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {"name": "folders", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": "kubernetes.io/no-provisioner",
}
_PROVISIONER = """
columns=:metadata.uid,:metadata.namespace,:metadata.name,:spec.resources.requests.storage
provision() {
    mkdir volumes/$1 2> /dev/null || return 0
    kubectl create --validate=false --filename - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$1}
spec:
  claimRef: {uid: $1, namespace: $2, name: $3}
  capacity: {storage: $4}
  storageClassName: folders
  accessModes: [ReadWriteOnce]
  local: {path: $PWD/volumes/$1}
  nodeAffinity:
    required:
      nodeSelectorTerms: [matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]]
END
}
mkdir volumes
# The API server ends a watch after some time.
while sleep 1; do
    kubectl get pvc --all-namespaces --watch --no-headers --output custom-columns=$columns |
        while read -r claim; do provision $claim; done
done
"""


def start(sandbox: Sandbox) -> None:
    """Create the storage class, and start its provisioner."""
    sandbox.run(["kubectl", "create", "--filename", str(sandbox.write("storage-class.json", dict(_CLASS)))])
    sandbox.start("provisioner", ["sh", "-c", _PROVISIONER])
