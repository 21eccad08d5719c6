#!/usr/bin/env bash
# run.sh PROGRAMS [CRD...]: builds the images from the programs in the folder PROGRAMS, and runs the chart with them against
# Kubernetes' control plane. Needs root. Everything runs in namespaces of its own, without a route to any other machine.
#
# Without the files CRD, the API server accepts any Certificate and any Cluster. Pass the definitions of cert-manager and
# CloudNativePG to validate them. KEEP=1 keeps the logs of a run that passes. With the folders OLD_PROGRAMS and
# OLD_SOURCES, one node begins with that release's chart, values and images.
set -euo pipefail
umask 022

[ $# -ge 1 ] || { echo "usage: run.sh PROGRAMS [CRD...], such as: run.sh target/debug" >&2; exit 64; }
[ "$(id -u)" -eq 0 ] || { echo "run this as root: it creates network namespaces and containers" >&2; exit 77; }
here=$(realpath "$(dirname "$0")") programs=$(realpath "$1") definitions=()
for file in "${@:2}"; do definitions+=("$(realpath "$file")"); done

"$here/../../local/scripts/has.sh" python3.15 || { echo "this check needs Python 3.15 or newer: put it first on PATH" >&2; exit 69; }
# The scenario gets a PATH of its own.
python=$(python3 -c 'import sys; print(sys.executable)')

# Installs Postgres and etcd without starting them.
"$here/../../local/scripts/system.sh" test-rest
missing=()
# The buildah of Debian 13 only recommends netavark, but builds nothing without it.
for package in buildah netavark runc umoci dnsmasq-base nftables socat ca-certificates; do
  dpkg-query --show --showformat '${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing+=("$package")
done
if [ ${#missing[@]} -gt 0 ]; then
  apt-get update --quiet
  apt-get install --yes --no-install-recommends "${missing[@]}"
fi
bitcoind=$("$here/../../local/scripts/bitcoind.sh")
tools=$("$here/tools.sh" all)
"$here/lint.sh"

work=$(mktemp -d)
finish() {
  local status=$? container
  wait
  # The processes have ended with their PID namespace. This removes their cgroups.
  for container in "$work"/runc/*/; do
    [ ! -d "$container" ] || runc --root "$work/runc" delete "$(basename "$container")" || true
  done
  if [ $status -eq 0 ] && [ -z "${KEEP:-}" ]; then rm -rf "$work"; return; fi
  find "$work" -mindepth 1 -maxdepth 1 ! -name logs -exec rm -rf {} +
  echo "the logs are in $work/logs" >&2
}
trap finish EXIT
chmod 0755 "$work"
mkdir "$work/images"
build_images() { # build_images <programs> <prefix of the folders>
  mkdir "$work/$2programs"
  for program in holdfast holdfast-node holdfast-front holdfast-gateway holdfast-signer; do
    strip -o "$work/$2programs/$program" "$1/$program"
  done
  BUILDER=buildah "$here/../../images/build.sh" "$work/$2programs" "$work/$2archives" >/dev/null
}
build_images "$programs" '' &
if [ -n "${OLD_PROGRAMS:-}" ]; then
  cp -r "${OLD_SOURCES:?name the sources of OLD_PROGRAMS}/deploy/helm" "$work/old-helm"
  build_images "$OLD_PROGRAMS" old-
fi
wait $!

cd "$work"
env --ignore-environment "PATH=$work/programs:$tools:/usr/sbin:/usr/bin" "HOME=$work" \
  unshare --net --mount --pid --fork --kill-child --mount-proc \
  sh -c 'mount -t tmpfs tmpfs /run && exec "$@"' sh "$python" -B "$here/scenario.py" "$bitcoind" "${definitions[@]}"
