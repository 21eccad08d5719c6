#!/usr/bin/env bash
# tools.sh [test]
#
# Installs the tools and clients that some tests need, once, into the user's cache directory. If one cannot be installed,
# test.sh skips its tests. In CI, that is an error. With `test`, it installs only what `make test` needs.
set -euo pipefail
cd "$(dirname "$0")"

try() {
  if "./$1" "${@:2}" >/dev/null; then return; fi
  echo "'$*' has failed, so the tests that need it cannot run" >&2
  [ -z "${CI:-}" ]
}

try moto.sh
[ "${1:-}" != test ] || exit 0
for tool in p11-kit patroni vault; do try "$tool.sh"; done
for client in grpc lnbits nutshell; do try python.sh "$client"; done
for client in balanceofsatoshis lightning ln-service; do try npm.sh "$client"; done
try example.sh python
