#!/usr/bin/env bash
# conda.sh PACKAGE:SHA256...
#
# Prints a folder with these packages of conda-forge. Downloads them once, into the user's cache directory.
set -euo pipefail

readonly CHANNEL=https://conda.anaconda.org/conda-forge/linux-64

first=${1%%:*}
[ "$(uname -m)" = x86_64 ] || { echo "$first runs only on x86-64: install ${first%-*-*} yourself" >&2; exit 69; }
cache=${XDG_CACHE_HOME:-$HOME/.cache}/holdfast/$first
mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9
if [ ! -e "$cache/complete" ]; then
  echo "${first%-*-*}: downloading it once; it is kept in $cache" >&2
  for package in "$@"; do
    name=${package%%:*}
    curl --fail --silent --show-error --location --retry 3 --connect-timeout 10 --speed-time 30 \
      --output "$cache/$name.conda" "$CHANNEL/$name.conda"
    echo "${package##*:}  $cache/$name.conda" | sha256sum --check --quiet >&2
    unzip -p "$cache/$name.conda" "pkg-$name.tar.zst" | tar --extract --zstd --directory "$cache"
    rm "$cache/$name.conda"
  done
  touch "$cache/complete"
fi
echo "$cache"
