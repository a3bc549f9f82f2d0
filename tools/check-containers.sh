#!/bin/bash
# Build the image and run the systemd unit from the last commit, without a container engine or an image registry.
#
# Usage: tools/check-containers.sh [FOLDER]
#
# It needs root on Debian, and takes about ten minutes. FOLDER keeps the downloads for the next run; by default, a
# temporary folder is used and removed. Every server runs in a network namespace of its own.
[ -n "${BASH_VERSION:-}" ] || exec bash "$0" "$@"
set -euo pipefail

PACKAGES="buildah podman crun debootstrap systemd-container iproute2"

fail() {
    echo "error: $1" >&2
    echo "hint: $2" >&2
    exit 1
}

check_requirements() {
    [ "$(id -u)" = 0 ] || fail "this needs root" "run it as root, preferably in a virtual machine"
    for program in buildah podman debootstrap systemd-nspawn ip; do
        command -v $program > /dev/null || fail "$program is missing" "apt-get install --no-install-recommends $PACKAGES"
    done
    command -v micromamba > /dev/null || fail "micromamba is missing" "install it; it provides Python"
}

clean_up() {
    if [ -n "$machine" ] && kill "$machine"; then
        wait "$machine" || true
    fi
    remove_run
    [ -n "$kept" ] || rm -rf --one-file-system "$work"
}

# The PID namespace ends every process of the check, however it exits.
check_image() {
    install -d -m 1777 "$run/volume"
    unshare --net --pid --mount-proc --kill-child bash "$checks" image "$run/volume"
}

check_unit() {
    cp -a "$work/debian" "$run/machine"
    rm -rf "$run/machine/usr/local"
    cp -a "$work/python" "$run/machine/usr/local"
    mkdir "$run/machine/opt/corgi"
    cp -a "$run/source" "$run/machine/opt/corgi/source"
    cp "$checks" "$run/machine/opt/checks.sh"
    echo '127.0.0.1 localhost a.example' > "$run/machine/etc/hosts"
    nspawn=(systemd-nspawn --quiet --directory "$run/machine" --private-network --register=no --keep-unit
        --link-journal=no --resolv-conf=off)
    "${nspawn[@]}" --pipe --bind-ro "$work/wheels:/wheels" -E PIP_NO_INDEX=1 -E PIP_FIND_LINKS=/wheels \
        bash /opt/checks.sh install < /dev/null
    "${nspawn[@]}" --machine "corgi-$$" --console=read-only --boot systemd.unit=basic.target \
        > "$run/boot.log" 2>&1 < /dev/null &
    machine=$!
    for _ in $(seq 120); do
        if grep -q "Reached target.*Basic System" "$run/boot.log"; then
            nsenter --all --target "$(pgrep -P $machine)" env -i PATH=/opt/corgi/bin:/usr/local/bin:/usr/sbin:/usr/bin HOME=/var/tmp \
                bash /opt/checks.sh unit
            return
        fi
        sleep 1
    done
    cat "$run/boot.log" >&2
    fail "the machine did not boot" "see its output above"
}

check_requirements
kept=${1:-}
work=$(realpath "${kept:-$(mktemp -d)}")
cd "$(dirname "$0")/.."
. tools/image-without-engine.sh
checks=$PWD/tools/check-containers-inside.sh
mkdir -p "$work"
run=$(mktemp -d "$work/run.XXXXXX")
store=$run/store
machine=
trap clean_up EXIT
umask 022
mkdir "$run/source"
git archive HEAD | tar -x -C "$run/source"

for step in download build_image check_image check_unit; do
    echo "== $step"
    $step
done
echo "The image and the unit work."
