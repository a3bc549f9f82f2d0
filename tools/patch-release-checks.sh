#!/bin/sh
# Copy the maintainers' checks from the folder $1 to $2, and adapt those that contradict a deliberate change.
set -eu

rm -rf "$2"
[ -d "$1" ] || exit 0
mkdir -p "$2"
cp -R "$1/." "$2"
chmod -R u+w "$2"

# Below feature level 5 no job state can be copied, and a promotion without it needs --force.
[ ! -f "$2/7e9e8d43/stored_data.py" ] ||
    sed -i 's/mirror promote --quiet-for/mirror promote --force --quiet-for/' "$2/7e9e8d43/stored_data.py"

# A subscription refuses start offsets that leave a partition out, because either default can give a wrong result.
sed -i 's/\(subscribe(name, start={receipt.partition: receipt.offset}\))/\1, partitions=[receipt.partition])/' "$2/check.py"
