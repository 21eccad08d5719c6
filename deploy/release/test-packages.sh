#!/usr/bin/env bash
# test-packages.sh PROGRAMS [OLD_PROGRAMS OLD_SOURCES]: packs these programs, and runs them on a clean Debian. Needs root.
# test/scenario.sh follows the packages' life. With an earlier release, test/year.sh follows a node's instead.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
# shellcheck source-path=SCRIPTDIR source=common.sh
. "$here/common.sh"
# shellcheck source-path=SCRIPTDIR source=test/container.sh
. "$here/test/container.sh"

[[ $# -eq 1 || $# -eq 3 ]] || die 64 "pass the folder of the five programs: test-packages.sh target/debug"
need_containers

# Not /tmp, which may be too small or mounted with nodev.
work=$(mktemp -d /var/tmp/holdfast-packages.XXXXXX)
trap 'stop_machine; rm -rf --one-file-system "$work"' EXIT

set_source_date
if [ $# -eq 1 ]; then pack_old=("$here/debs.sh" --uncompressed "$1"); else pack_old=("$3/deploy/release/debs.sh" "$2"); fi
# The script of 0.9 takes the first library that the loader finds.
LD_LIBRARY_PATH=${3:+$(debian_libraries)} "${pack_old[@]}" "$work/test/old" >/dev/null &
"$here/debs.sh" --uncompressed --version "$(workspace_version)+next" "$1" "$work/test/new" >/dev/null
wait $!
cp "$here"/common.sh "$here"/test/*.sh "$work/test/"
cp -r "$repository/docs/how-to" "$work/test/"

create_machine
mv "$work/test" "$machine/opt/test"
install_bitcoind
# shellcheck disable=SC2119
boot_machine
if [ $# -eq 1 ]; then inside /opt/test/scenario.sh; else inside /opt/test/year.sh; fi
