#!/usr/bin/env bash
# npm.sh NAME [--find]: prints a folder with the packages of NAME/package-lock.json. The script installs them once, and keeps
# them in the user's cache directory. With --find, it fails instead. All other output goes to standard error.
set -euo pipefail

packages=$(cd "$(dirname "$0")/$1" && pwd)
key=$(sha256sum <"$packages/package-lock.json" | cut -c1-12)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/holdfast/$1-$key
[ "${2:-}" != --find ] || [ -e "$cache/complete" ] || exit 1

mkdir -p "$cache"
exec 9>"$cache.lock"
flock 9 # a second caller waits, and then uses what the first one has installed
if [ ! -e "$cache/complete" ]; then
  command -v npm >/dev/null || { echo "$1 needs npm: run 'make system' first" >&2; exit 69; }
  echo "$1: installing it once; it is kept in $cache" >&2
  cp "$packages"/package.json "$packages"/package-lock.json "$cache"
  (cd "$cache" && npm ci --ignore-scripts --no-audit --no-fund --loglevel error >&2)
  touch "$cache/complete"
fi
echo "$cache"
