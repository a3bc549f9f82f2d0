#!/bin/sh
# Print the command or path of Python $1, such as 3.15. If the PATH has none, install it from conda-forge into build.
# With "optimized" as $2, accept only a build with profile-guided optimization.
set -eu

version=$1
prefix=$(cd "$(dirname "$0")/.." && pwd)/build/python$version
check=pass
[ "${2:-}" != optimized ] || check='import sysconfig; assert "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS")'

for python in "python$version" "$prefix/bin/python"; do
    if "$python" -c "$check" >/dev/null 2>&1; then
        echo "$python"
        exit
    fi
done

if ! timeout 300 micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "python=$version" >&2; then
    rm -rf "$prefix" # the next attempt must not find a part of it
    echo "error: python$version is not on the PATH, and micromamba could not install it" >&2
    echo "hint: install Python $version with its venv package, or install micromamba" >&2
    exit 1
fi
echo "$prefix/bin/python"
