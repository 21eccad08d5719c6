#!/usr/bin/env bash
# tools.sh COMMAND...: runs a command with the programs of Debian 13 in place of this machine's. Needs root.
# The first call installs them into the user's cache directory.
set -euo pipefail
(($#)) || { echo "usage: $0 COMMAND..." >&2; exit 64; }
((EUID == 0)) || { echo "tools.sh: needs root" >&2; exit 77; }

packages=systemd,systemd-repart,systemd-ukify,systemd-boot-efi,sbsigntool,erofs-utils,dosfstools,mtools,cryptsetup-bin
packages+=,openssl,cpio,jq,qemu-system-x86,ovmf,python3-virt-firmware,swtpm,swtpm-tools,socat,age,tpm2-tools
tools=${XDG_CACHE_HOME:-$HOME/.cache}/holdfast/sealed-tools-$(sha256sum <<< "$packages" | cut -c 1-8)
if [[ ! -d $tools ]]; then
  mkdir -p "$(dirname "$tools")"
  rm -rf --one-file-system "$tools.new"
  mmdebstrap --variant=apt --include="$packages" trixie "$tools.new" ${MIRROR:+"$MIRROR"} >&2
  mv "$tools.new" "$tools"
fi
# shellcheck disable=SC2016 # the inner shell expands them
exec unshare --mount sh -c 'mount --bind "$0/etc" /etc && mount --bind "$0/usr" /usr && exec "$@"' "$tools" \
  env PATH=/usr/sbin:/usr/bin "$@"
