#!/usr/bin/env bash
# state-disk.sh FILE SIZE [PASSWORDS]: prepares a sealed signer's second disk, as a new file. Run it through tools.sh.
#
# The first boot encrypts most of it. The files in the folder PASSWORDS stay readable, and appear in /run/holdfast/passwords.
set -euo pipefail
(($# == 2 || $# == 3)) || { sed -n '2,4s/^# \?//p' "$0" >&2; exit 64; }
[[ ! -e $1 ]] || { echo "state-disk.sh: $1 exists, and may hold a seed" >&2; exit 73; }
work=$(mktemp --directory)
trap 'rm -rf "$work"' EXIT

mkdir -p "$work"/{partitions,plain/passwords}
touch "$work/plain/create"
(($# == 2)) || cp --recursive "$3/." "$work/plain/passwords"
cat > "$work/partitions/1.conf" << END
[Partition]
Type=linux-generic
Label=holdfast-plain
Format=vfat
CopyFiles=/plain:/
SizeMinBytes=260M
SizeMaxBytes=260M
END
cat > "$work/partitions/2.conf" << END
[Partition]
Type=linux-generic
Label=holdfast-state
SizeMinBytes=128M
END
systemd-repart --definitions="$work/partitions" --copy-source="$work" --offline=yes --dry-run=no --empty=create \
  --size="$2" "$1" >&2
