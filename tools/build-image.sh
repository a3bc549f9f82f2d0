#!/bin/bash
# Build the image of a commit as an archive like that of `docker save`, without a container engine or an image registry.
#
# Usage: tools/build-image.sh FOLDER COMMIT ARCHIVE
#
# FOLDER keeps the downloads and the base image for the next run. It needs root, and the programs of tools/install-kubernetes.sh.
set -euo pipefail

mkdir -p "$1"
work=$(realpath "$1")
archive=$(realpath "$3")
cd "$(dirname "$0")/.."
. tools/image-without-engine.sh
run=$(mktemp -d "$work/run.XXXXXX")
store=$work/store
trap remove_run EXIT
umask 022
mkdir "$run/source"
git archive "$2" | tar -x -C "$run/source"

download
build_image
buildah push --quiet corgi "docker-archive:$run/archive"
buildah rmi corgi
mv "$run/archive" "$archive"
