#!/usr/bin/env bash
# Prints the path of SoftHSM's library: $HOLDFAST_SOFTHSM, or the one that was installed with softhsm2-util.
set -euo pipefail

prefix=$(dirname "$(dirname "$(realpath "$(command -v softhsm2-util || echo /usr/bin/softhsm2-util)")")")
for library in "${HOLDFAST_SOFTHSM:-}" "$prefix"/{lib,lib64,lib/*}/{softhsm,pkcs11}/libsofthsm2.so; do
  if [ -e "$library" ]; then echo "$library"; exit 0; fi
done
exit 1
