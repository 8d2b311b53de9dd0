#!/bin/bash
# unpack.sh DIRECTORY: unpacks the guest's kernel and NFS tools there, unless that is done.
# Installing these Debian packages would start an NFS server on this machine.
set -euo pipefail
PACKAGES="autofs btrfs-progs liblzo2-2
    user-mode-linux kmod libkmod2 nfs-common nfs-kernel-server rpcbind keyutils libnfsidmap1
  libevent-core-2.1-7 libtirpc3 libwrap0"

mkdir -p "$1"
cd "$1"
exec 9>lock
flock 9
[[ -e ready && $(<ready) == "$PACKAGES" ]] && exit
rm -rf ready debs root
mkdir -p debs root/usr/{bin,sbin,lib}
for name in bin sbin lib; do ln -s "usr/$name" "root/$name"; done
cd debs
download() { apt-get -qq -o APT::Sandbox::User="$(id -un)" download $PACKAGES; }
download 2>/dev/null || { apt-get -qq update && download; }
for deb in *.deb; do dpkg-deb --fsys-tarfile "$deb" | tar -x --keep-directory-symlink -C ../root; done
cd ../root
mv usr/lib/uml/modules usr/lib/modules
ln -sf kmod usr/bin/depmod
LD_LIBRARY_PATH=usr/lib/x86_64-linux-gnu usr/bin/depmod -b "$PWD" "$(ls usr/lib/modules)"
rm -r ../debs
echo "$PACKAGES" >../ready
