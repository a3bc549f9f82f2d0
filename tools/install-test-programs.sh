#!/bin/sh
# Install the programs that some tests drive. If any is still missing afterwards, name it and fail; the next run continues.
# Debian's packages go into the system, which needs root. The others go into $1/bin, which must be on the PATH.
set -u

# Each entry is PROGRAM:PACKAGE.
FROM_CONDA="weed:seaweedfs helm:kubernetes-helm docker-compose:docker-compose postgres:postgresql"
FROM_DEBIAN="chromium:chromium curl:curl git:git ip:iproute2 mariadbd:mariadb-server-core systemd-analyze:systemd"
# Installing these packages of Debian would start a server.
UNPACKED="promtool:prometheus nginx:nginx"

folder=$(mkdir -p "$1/bin" && cd "$1" && pwd) || exit 1
PATH=$PATH:$folder/bin:/usr/sbin
for postgres in /usr/lib/postgresql/*/bin; do
    PATH=$PATH:$postgres
done

# Print the packages of those entries in $1 whose programs are missing.
missing() {
    for entry in $1; do
        command -v "${entry%:*}" >/dev/null 2>&1 || printf ' %s' "${entry#*:}"
    done
}

# The programs are linked last, so that an interrupted installation does not look complete.
install_from_conda() {
    [ -n "$(missing "$FROM_CONDA")" ] || return 0
    rm -rf "$folder/conda"
    # shellcheck disable=SC2046 # a list of names
    micromamba create --yes --quiet --prefix "$folder/conda" --channel conda-forge $(missing "$FROM_CONDA") &&
        ln -sf "$folder"/conda/bin/* "$folder/bin"
}

# Copy the program $1 out of the package $2.
unpack() (
    cd "$folder" &&
        apt-get download -qq "$2" &&
        dpkg-deb --extract "$2"_*.deb "$2.deb.d" &&
        cp "$2.deb.d"/usr/*bin/"$1" bin/
)

install_from_debian() {
    [ -n "$(missing "$FROM_DEBIAN $UNPACKED")" ] || return 0
    apt-get update -qq
    for pair in $UNPACKED; do
        [ -z "$(missing "$pair")" ] || unpack "${pair%:*}" "${pair#*:}"
    done
    # shellcheck disable=SC2046 # a list of names
    DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-install-recommends $(missing "$FROM_DEBIAN") >/dev/null
}

install_from_conda
install_from_debian

packages=$(missing "$FROM_CONDA $FROM_DEBIAN $UNPACKED")
if [ -n "$packages" ]; then
    echo "error: these packages are missing:$packages" >&2
    echo "hint: installing them needs micromamba, and root on Debian" >&2
    exit 1
fi
