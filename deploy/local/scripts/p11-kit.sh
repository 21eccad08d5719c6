#!/usr/bin/env bash
# Prints two paths of a p11-kit that passes on ECDH and AES-GCM: the folder of its server, and its client library. Takes the
# installed one if that is new enough. Otherwise it downloads conda-forge's once, into the user's cache directory.
set -euo pipefail

# Older versions hide those mechanisms, or crash.
readonly OLDEST=0.26.2
readonly PACKAGES=(
  p11-kit-0.26.5-h8d769aa_2:16bcb050de08f5423b0e898dea9eb08a66ff93c1b347233137ffc17b2ec7e66c
  libffi-3.7.0-h81df57d_1:c8c7583ef063bc3c430f1d48298e5ad24f796a35c22ed5b14183325825a61106
)

# p11-kit does not print its version, so ask the package manager.
version=$({ dpkg-query --show --showformat '${Version}' p11-kit || rpm --query --queryformat '%{VERSION}' p11-kit-server ||
  pkg-config --modversion p11-kit-1; } 2>/dev/null || true)
if [[ $version == [0-9]* ]] && printf '%s\n' "$OLDEST" "$version" | sort --version-sort --check=quiet; then
  prefix=$(dirname "$(dirname "$(realpath "$(command -v p11-kit)")")")
  for server in "$prefix"/{libexec,lib}/p11-kit; do
    for client in "$prefix"/{lib64,lib/"$(uname -m)"-*,lib}/pkcs11/p11-kit-client.so; do
      if [ -x "$server/p11-kit-server" ] && [ -e "$client" ]; then printf '%s\n' "$server" "$client"; exit 0; fi
    done
  done
fi

cache=$("$(dirname "$0")/conda.sh" "${PACKAGES[@]}") || { echo "the tests need p11-kit $OLDEST or newer" >&2; exit 69; }
printf '%s\n' "$cache/libexec/p11-kit" "$cache/lib/pkcs11/p11-kit-client.so"
