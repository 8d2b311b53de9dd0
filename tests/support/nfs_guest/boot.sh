# Gives the guest its names and users, and starts serve.sh, under systemd if that is wanted.
. /guest/settings
# Users must reach the checkout and the interpreter, even below /root. Only the overlay changes.
for path in "${reachable[@]}"; do
  while [[ $path ]]; do chmod o+x "$path"; path=${path%/*}; done
done
# The guest has its own /tmp, because other tests create and remove files in the host's.
mount --mkdir -t tmpfs -o mode=1777 none /local/tmp
for path in "${reachable[@]}"; do
  [[ $path != /tmp/* ]] || mount --mkdir --bind "$path" "/local$path"
done
mount --move /local/tmp /tmp
install /guest/prefault.so /usr/lib
echo /usr/lib/prefault.so >/etc/ld.so.preload
echo /usr/sbin/modprobe >/proc/sys/kernel/modprobe
rm -rf /etc/swarmcache
mkdir -p /var/cache/swarmcache /local/head
mount --bind /local/head /var/cache/swarmcache
echo head >/etc/hostname
hostname head
printf '%s\n' '127.0.0.1 localhost' '10.9.0.1 head nfs01' 10.9.0.1{1' n1',2' n2',3' n3',4' n4'} >/etc/hosts
: >/etc/resolv.conf
: >/etc/fstab
for user in ann:2001 bob:2002 statd:2900 _rpc:2901; do
  name=${user%:*} id=${user#*:}
  sed -i "/^$name:/d" /etc/{passwd,shadow,group}
  echo "$name:x:$id:$id::/home/$name:/bin/bash" >>/etc/passwd
  echo "$name:*:19000::::::" >>/etc/shadow
  echo "$name:x:$id:" >>/etc/group
done
for name in ann bob; do install -d -o $name -g $name /home/$name; done

if ((systemd)); then
  rm -rf /etc/systemd/system/*.wants /.dockerenv  # none of the host's services
  # systemd would empty /tmp, where the checkout may be.
  ln -sf /dev/null /etc/tmpfiles.d/tmp.conf
  cat >/etc/systemd/system/guest.service <<UNIT
[Unit]
Wants=dbus.service systemd-logind.service systemd-user-sessions.service
After=dbus.service systemd-logind.service
[Service]
ExecStart=/bin/bash /guest/serve.sh
KillMode=process
UNIT
  exec /lib/systemd/systemd --unit=guest.service --show-status=no
fi
bash /guest/serve.sh &
wait
