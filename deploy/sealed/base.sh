#!/usr/bin/env bash
# base.sh OUT: installs today's packages of Debian 13 into OUT/root, with their kernel and an initrd beside it. Needs root.
set -euo pipefail
out=${1:?usage: base.sh OUT}
[[ ! -e $out ]] || { echo "base.sh: $out exists" >&2; exit 73; }

packages=linux-image-amd64,dracut,zstd,systemd,systemd-sysv,systemd-cryptsetup,systemd-timesyncd,udev,cryptsetup-bin
packages+=,e2fsprogs,tpm2-tools,jq,openssl,age
# For the network cards of Realtek, Broadcom, QLogic and Intel.
packages+=,firmware-realtek,firmware-bnx2,firmware-bnx2x,firmware-misc-nonfree,firmware-qlogic,firmware-intel-misc
modules='systemd systemd-initrd systemd-journald systemd-udevd systemd-veritysetup'
drivers='dm-verity erofs virtio_pci virtio_blk virtio_scsi nvme vmd ahci sd_mod xhci_pci usb-storage uas'
unused=(/usr/share/{doc,info,locale,man}/'*' '/usr/lib/modules/*/kernel/'{sound,drivers/{gpu,media,bluetooth,staging,net/wireless}}/'*')

rm -rf --one-file-system "$out.new"
mkdir -p "$out.new"
# With INITRD, the kernel's package builds no initrd of its own.
INITRD=No mmdebstrap --variant=essential --components=main,non-free-firmware \
  --include="$packages" "${unused[@]/#/--dpkgopt=path-exclude=}" \
  --customize-hook="chroot \"\$1\" dracut --no-hostonly --reproducible --zstd --no-early-microcode --modules '$modules' \
    --drivers '$drivers' --kver \"\$(ls \"\$1/usr/lib/modules\")\" /boot/initrd" \
  trixie "$out.new/root" ${MIRROR:+"$MIRROR"}

cd "$out.new"
mv root/boot/initrd initrd
mv root/boot/vmlinuz-* vmlinuz
dpkg-query --admindir=root/var/lib/dpkg --show > packages.txt
# The image has no way to log in, and nothing of the machine that has built it.
rm -rf root/{boot,dev,run,var}/* root/{vmlinuz,initrd.img}* root/etc/{apt,hostname,resolv.conf} \
  root/etc/systemd/system/*.wants root/usr/bin/{login,su} root/usr/sbin/{agetty,getty,sulogin}
find root/usr/lib/systemd/system-generators -mindepth 1 ! -name systemd-fstab-generator -delete
: > root/etc/machine-id
cd - > /dev/null
mv "$out.new" "$out"
