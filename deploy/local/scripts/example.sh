#!/usr/bin/env bash
# example.sh python|typescript|go [--find]: prints a copy of docs/examples in which that back end is built. The script builds it
# once, and keeps it in the user's cache directory. With --find, it fails instead. All other output goes to standard error.
# HOLDFAST_EXAMPLES names another folder to copy, such as your own version of the examples.
set -euo pipefail

readonly NAME=$1
scripts=$(cd "$(dirname "$0")" && pwd)
repository=$(cd "$scripts/../../.." && pwd)
cd "${HOLDFAST_EXAMPLES:-$repository/docs/examples}"

# The subfolders have only what an earlier build has left.
mapfile -t sources < <(find Makefile books.sql "$NAME" -maxdepth 1 -type f | sort)
key=$({
  python3 --version
  cat "${sources[@]}" "$repository/docs/reference/openapi.json" "$repository/proto/proto/holdfast/node/v1/node.proto"
} | sha256sum | cut -c1-12)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/holdfast/example-$NAME-$key
[ "${2:-}" != --find ] || [ -e "$cache/complete" ] || exit 1

mkdir -p "$cache"
exec 9>"$cache.lock"
flock 9 # a second caller waits, and then uses what the first one has built
if [ ! -e "$cache/complete" ]; then
  echo "the example in $NAME: building it once; it is kept in $cache" >&2
  cp --parents "${sources[@]}" "$cache"
  settings=(HOLDFAST="$repository")
  [ "$NAME" != go ] || settings+=(PROTOC="$("$scripts/python.sh" grpc)/bin/python -m grpc_tools.protoc")
  MAKEFLAGS='' make --directory "$cache" "$NAME" "${settings[@]}" >&2
  touch "$cache/complete"
fi
echo "$cache"
