#!/usr/bin/env bash
# Runs cargo-deny: the installed one, or one that this script downloads or builds once, into the user's cache directory.
#
# Its arguments name the checks. The default leaves out advisories: they need the RustSec database, a git repository, which
# some build machines cannot reach.
set -euo pipefail

readonly VERSION=0.19.0
readonly PACKAGE=cargo-deny-$VERSION-hb17b654_0:2fde7b941f0dbffabd1bbf73bd28bc7f68b122b3aa096fb8da26feca76000ce8

if command -v cargo-deny >/dev/null; then
  deny=cargo-deny
elif root=$("$(dirname "$0")/conda.sh" "$PACKAGE"); then
  deny=$root/bin/cargo-deny
else
  root=${XDG_CACHE_HOME:-$HOME/.cache}/holdfast/cargo-deny-$VERSION
  deny=$root/bin/cargo-deny
  if [ ! -x "$deny" ]; then
    echo "cargo-deny: building $VERSION once, which takes a few minutes; it is kept in $root" >&2
    # Without optimisation, it compiles in half the time, and still takes only two seconds to run.
    cargo install cargo-deny --version "=$VERSION" --locked --debug --quiet --root "$root" >&2
  fi
fi
[ $# -gt 0 ] || set -- licenses bans sources
exec "$deny" --locked check "$@"
