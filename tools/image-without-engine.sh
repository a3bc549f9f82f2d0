# shellcheck shell=bash
# Functions that build deploy/Containerfile without a container engine or an image registry.
#
# The caller sets three folders: $work keeps the downloads, $store the images, and the temporary $run has the source
# in $run/source.

# Debian's system is the base of the image and the unit's machine. Both have the Containerfile's Python.
download() {
    if [ ! -e "$work/debian.done" ]; then
        debootstrap --variant=minbase --include=systemd,dbus,ca-certificates bookworm "$work/debian"
        touch "$work/debian.done"
    fi
    download_wheels python "$(sed -n 's/^ARG PYTHON_IMAGE=python:\([0-9.]*\).*/\1/p' "$run/source/deploy/Containerfile")"
}

# Download the requirements with Python $2, which is installed in the folder $1. Their versions depend on it.
download_wheels() {
    if [ ! -e "$work/$1.done" ]; then
        micromamba create --yes --quiet --prefix "$work/$1" --channel conda-forge "python=$2" pip
        touch "$work/$1.done"
    fi
    pip=("$work/$1/bin/python" -m pip download --quiet --dest "$work/wheels" --only-binary :all:)
    "${pip[@]}" --require-hashes -r "$run/source/requirements.txt"
    "${pip[@]}" hatchling
}

build_image() {
    export CONTAINERS_STORAGE_CONF=$run/storage.conf CONTAINERS_CONF=$run/containers.conf BUILDAH_ISOLATION=chroot
    cat > "$CONTAINERS_STORAGE_CONF" <<END
[storage]
driver = "overlay"
graphroot = "$store"
runroot = "$store/state"
END
    cat > "$CONTAINERS_CONF" <<END
[containers]
netns = "none"
cgroups = "disabled"
http_proxy = false
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
pull_policy = "never"
tmp_dir = "$store/engine"
END
    podman image exists localhost/base || tar -c --exclude='./var/cache/apt/*' --exclude=./usr/local -C "$work/debian" . \
        -C "$work" --transform 's,^python,./usr/local,S' python |
        podman import --quiet -c 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin' \
            -c 'ENV PIP_NO_INDEX=1' -c 'ENV PIP_FIND_LINKS=/wheels' - localhost/base
    unshare --net buildah build --pull=never -v "$work/wheels:/wheels:ro" --build-arg PYTHON_IMAGE=localhost/base \
        -f "$run/source/deploy/Containerfile" -t corgi "$run/source"
}

remove_run() {
    if mountpoint -q "$store/overlay"; then
        umount "$store/overlay"
    fi
    rm -rf --one-file-system "$run"
}
