#!/bin/sh
# Install the programs that `make kubernetes` needs. It needs micromamba, and root on Debian.
#
# Usage: tools/install-kubernetes.sh FOLDER
set -eu

FROM_CONDA="kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 kubernetes-helm etcd cni-plugins coredns"
# These go into the system.
FROM_DEBIAN="buildah podman crun debootstrap iproute2 util-linux git openssl"
# Installing containerd would start a server. busybox provides the process that holds a pod's namespaces.
UNPACKED="containerd runc busybox-static"

mkdir -p "$1"
cd "$1"
rm -rf installed conda debian
micromamba create --yes --quiet --prefix "$PWD/conda" --channel conda-forge $FROM_CONDA
apt-get update -qq
DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-install-recommends $FROM_DEBIAN > /dev/null
for package in $UNPACKED; do
    apt-get download -qq "$package"
    dpkg-deb --extract "$package"_*.deb debian
    rm "$package"_*.deb
done
touch installed
