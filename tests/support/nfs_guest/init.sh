#!/bin/bash
# The guest's first process. Its root becomes the host's files and the unpacked packages, read-only,
# under an overlay in memory. Only /guest, the directory of this script, is shared with the host.
set -e
export PATH=/usr/sbin:/usr/bin
shared=${0%/*}
. "$shared/settings"
mount -t tmpfs none "$shared/mnt"
cd "$shared/mnt"
mkdir host packages upper work root
mount -t proc none /proc
ln -s "$packages/usr/bin/kmod" insmod
LD_LIBRARY_PATH=$packages/usr/lib/x86_64-linux-gnu \
  ./insmod "$packages"/usr/lib/modules/*/kernel/fs/overlayfs/overlay.ko
mount -t hostfs -o ro,/ none host
mount -t hostfs -o "ro,$packages" none packages
mount -t overlay -o lowerdir=packages:host,upperdir=upper,workdir=work none root
mount -t proc none root/proc
mount -t sysfs none root/sys
mount -t devtmpfs none root/dev
mkdir -p root/dev/{pts,shm} root/{guest,export,local}
mount -t devpts none root/dev/pts
mount -t tmpfs -o mode=755 none root/run
mount -t tmpfs -o mode=1777 none root/dev/shm
ln -sfn /proc/self/fd root/dev/fd
n=0
for name in stdin stdout stderr; do ln -sfn /proc/self/fd/$((n++)) root/dev/$name; done
mount -t hostfs -o "$shared" none root/guest
mount -o noinit_itable root/dev/ubda root/export
mount -o noinit_itable root/dev/ubdb root/local
cd root
mount -n --move . /
exec chroot . bash /guest/boot.sh
