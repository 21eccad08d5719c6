#!/usr/bin/env bash
# Prints two paths of a p11-kit that passes on ECDH and AES-GCM: the folder of its server, and its client library. Takes
# Debian's if that is new enough. Otherwise it downloads conda-forge's once, into the user's cache directory.
set -euo pipefail

readonly PACKAGES=(
  p11-kit-0.26.5-h8d769aa_2:16bcb050de08f5423b0e898dea9eb08a66ff93c1b347233137ffc17b2ec7e66c
  libffi-3.7.0-h81df57d_1:c8c7583ef063bc3c430f1d48298e5ad24f796a35c22ed5b14183325825a61106
)

version=$(dpkg-query --show --showformat '${Version}' p11-kit 2>/dev/null || true)
if [ -x /usr/libexec/p11-kit/p11-kit-server ] && dpkg --compare-versions "$version" ge 0.25; then
  printf '%s\n' /usr/libexec/p11-kit /usr/lib/*/pkcs11/p11-kit-client.so
  exit 0
fi

cache=$("$(dirname "$0")/conda.sh" "${PACKAGES[@]}") || { echo "the tests need p11-kit 0.25 or newer" >&2; exit 69; }
printf '%s\n' "$cache/libexec/p11-kit" "$cache/lib/pkcs11/p11-kit-client.so"
