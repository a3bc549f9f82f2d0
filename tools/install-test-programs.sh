#!/bin/sh
# Install the programs that some tests drive, for CI. A program that cannot be had is left out, and its tests skip.
# Debian's packages go into the system, which needs root. The others go into $1/bin, which must be on the PATH.
set -u

folder=$1
missing() { ! PATH="$folder/bin:$PATH" command -v "$1" >/dev/null 2>&1; }

if command -v micromamba >/dev/null 2>&1 && missing weed; then
    set -- seaweedfs kubernetes-helm docker-compose
    # Debian's package of PostgreSQL would start a server.
    missing postgres && ! ls /usr/lib/postgresql/*/bin/postgres >/dev/null 2>&1 && set -- "$@" postgresql
    micromamba create --yes --quiet --prefix "$folder" --channel conda-forge "$@"
fi
mkdir -p "$folder/bin"

[ "$(id -u)" = 0 ] && command -v apt-get >/dev/null 2>&1 || exit 0
packages=
for pair in chromium:chromium curl:curl git:git ip:iproute2 systemd-analyze:systemd; do
    missing "${pair%%:*}" && packages="$packages ${pair#*:}"
done
[ -n "$packages" ] || missing promtool || missing nginx || exit 0
apt-get update -qq
# shellcheck disable=SC2086 # a list of names
DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-install-recommends $packages >/dev/null

# Copy the program $2 out of the package $1, because installing the package would start a server.
unpack() (
    missing "${2##*/}" || exit 0
    cd "$folder" && apt-get download -qq "$1" && dpkg-deb --extract "$1"_*.deb "$1.deb.d" && cp "$1.deb.d/$2" bin/
)
unpack prometheus usr/bin/promtool
unpack nginx usr/sbin/nginx
