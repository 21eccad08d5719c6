#!/usr/bin/env bash
# check.sh lint       checks the templates and the scripts, in seconds
# check.sh PROGRAMS   also packages the programs in that folder, creates node.yaml in moto, and starts its instances as
#                     containers. Needs root.
#
# A second stack fails its creation and an update. With the folders OLD_PROGRAMS and OLD_SOURCES, a third is upgraded from
# that release. ONLY=new, ONLY=failures or ONLY=upgrade runs one of the three.
set -euo pipefail

here=$(cd "$(dirname "$0")" && pwd)
scripts=$here/../local/scripts
# shellcheck source-path=SCRIPTDIR source=../release/common.sh
. "$here/../release/common.sh"

[ $# -eq 1 ] || die 64 "pass 'lint', or the folder of the programs"
[[ ${ONLY:-new} =~ ^(new|failures|upgrade)$ ]] || die 64 "there is no story '$ONLY': set ONLY to new, failures or upgrade"
[[ ${ONLY:-} != upgrade || -n ${OLD_PROGRAMS:-} ]] || die 64 "an upgrade needs an earlier release: pass FROM=commit to make"
tools=$(dirname "$("$scripts/moto.sh")")
export AWS_EC2_METADATA_DISABLED=true PYTHONDONTWRITEBYTECODE=1

"$tools/cfn-lint" "$here"/*.yaml
shellcheck --external-sources "$here"/*.sh "$here"/*/*.sh
[ "$(wc -c <"$here/node.yaml")" -le 51200 ] || die 65 "node.yaml exceeds 51,200 bytes, so deploying it would need S3"
"$tools/python" "$here/check/parameters.py"
[ "$1" != lint ] || exit 0

[ "$(id -u)" -eq 0 ] || die 77 "containers need root: run this with sudo"
missing=()
for need in mmdebstrap:mmdebstrap systemd-container:systemd-nspawn nftables:nft iproute2:ip openssl:openssl \
  dpkg-dev:dpkg-shlibdeps; do
  command -v "${need#*:}" >/dev/null || missing+=("${need%:*}")
done
[ ${#missing[@]} -eq 0 ] || { apt-get update -qq && apt-get install -qq --no-install-recommends "${missing[@]}"; }
root=$("$here/check/root.sh")
bitcoind=$("$scripts/bitcoind.sh")

work=$(mktemp -d /var/tmp/holdfast-aws.XXXXXX)
cgroup=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)/${work##*/}
trap 'rm -rf "$work"; [ ! -d "$cgroup" ] || find "$cgroup" -depth -type d -delete' EXIT

stories=${ONLY:-new failures${OLD_PROGRAMS:+ upgrade}}
"$here/../release/debs.sh" "$1" "$work/new-packages" >/dev/null
for story in $stories; do
  shared=$work/$story/shared
  install -d "$shared"
  cp --archive --link "$work/new-packages" "$shared"
  if [ "$story" = upgrade ]; then
    ln -s "$(realpath "${OLD_SOURCES:?name the sources of OLD_PROGRAMS}")" "$shared/old-sources"
    # The script of 0.9 takes the first library that the loader finds.
    LD_LIBRARY_PATH=$(debian_libraries) SOURCE_DATE_EPOCH=$(date +%s) \
      "$OLD_SOURCES/deploy/release/debs.sh" "$OLD_PROGRAMS" "$shared/old-packages" >/dev/null
  fi
done
# Each story's network has no way out, so nothing can reach AWS. All its processes and mounts end with the first one.
xargs --max-args 1 --max-procs 2 unshare --net --mount --pid --fork --kill-child --mount-proc \
  "$tools/python" -u "$here/check/main.py" "$work" "$root" "$bitcoind" <<<"$stories"
