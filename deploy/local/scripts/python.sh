#!/usr/bin/env bash
# python.sh NAME [--find]: prints the folder of a Python environment with the packages in NAME.txt. The script creates it once, and
# keeps it in the user's cache directory. With --find, it fails instead. All other output goes to standard error.
set -euo pipefail
# The user postgres runs a copy of Patroni's environment.
umask 022

readonly NAME=$1 PACKAGES=$(cd "$(dirname "$0")" && pwd)/$1.txt

# Patroni runs as the user postgres, who cannot reach a Python in your home folder. LNbits and Nutshell need libraries that have no
# build for Python 3.14 or newer. These three therefore use Debian's Python.
case $NAME in
  lnbits | nutshell | patroni) PATH=/usr/bin:$PATH ;;
  *) "$(dirname "$0")/has.sh" python3.15 || { echo "$NAME needs Python 3.15 or newer: put it first on PATH" >&2; exit 69; } ;;
esac

# Other package versions, or another version of Python, need another environment.
key=$( { python3 --version; cat "$PACKAGES"; } | sha256sum | cut -c1-12)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/holdfast/$NAME-$key
if [ -e "$cache/complete" ]; then echo "$cache"; exit 0; fi
[ "${2:-}" != --find ] || exit 1

python3 -c 'import ensurepip' 2>/dev/null || { echo "$NAME needs Python's venv: run 'make system' first" >&2; exit 69; }

mkdir -p "$cache"
exec 9>"$cache.lock"
flock 9 # a second caller waits, and then uses what the first one has installed
if [ -e "$cache/complete" ]; then echo "$cache"; exit 0; fi

echo "$NAME: installing it once, which takes about a minute; it is kept in $cache" >&2
# A virtual environment cannot be moved, so it is created in its final place. The file `complete` marks a finished one.
rm -rf "$cache"
python3 -m venv "$cache" >&2
options=(--quiet --disable-pip-version-check --no-input)
if grep -qx '# pip: --no-deps' "$PACKAGES"; then options+=(--no-deps); fi
if grep -qx '# pip: --no-compile' "$PACKAGES"; then
  options+=(--no-compile)
  # Python then compiles only what is imported. It must keep the result, even where PYTHONDONTWRITEBYTECODE is set.
  for site in "$cache"/lib/*/site-packages; do echo 'import sys; sys.dont_write_bytecode = False' >"$site/bytecode.pth"; done
fi
"$cache/bin/pip" install "${options[@]}" --requirement "$PACKAGES" >&2
touch "$cache/complete"
echo "$cache"
