# The functions that every script in the guest can use.
#
# The NFS server "nfs01" and the tracker's host "head" are the guest itself, 10.9.0.1. A node (n1 to
# n4) has its own host name, boot id, network, mounts, /run, /var/tmp and cache, and so its own NFS
# client with its own caches. The server sees a node's /var/tmp as /local/NODE/tmp.
. /guest/settings

# pause SECONDS: sleep without a new process. That takes 40 ms of the guest's one processor, so a
# loop that polls with sleep and grep takes half of it from the program that it waits for.
pause() { read -rt "$1" <>/local/silent || true; }
export -f pause  # for the scripts on nodes

# wait_for SECONDS COMMAND...
wait_for() {
  local end=$((SECONDS + $1))
  shift
  until "$@" &>/dev/null; do
    ((SECONDS < end)) || { echo "timed out waiting for: $*" >&2; return 1; }
    pause 0.2
  done
}

# on NODE COMMAND... runs it as root, and as USER NODE COMMAND... as that user.
on() { nsenter -t "$(<"/local/$1/pid")" -n -u -m "${@:2}"; }
as() { on "$2" setpriv --reuid "$1" --regid "$1" --init-groups env HOME="/home/$1" USER="$1" "${@:3}"; }

# --- the server ----------------------------------------------------------------------------------

# server: exports /export, an ext4 disk.
server() {
  modprobe -a nfsd nfsv3 nfsv4 veth bridge sch_prio sch_netem cls_u32  # so that cut_off is quick
  ip link set lo up
  ip link add br0 up type bridge
  ip address add 10.9.0.1/24 dev br0
  mkdir -p /var/lib/nfs/{v4recovery,sm,sm.bak} /run/{rpcbind,v4root} /nfs /nfs3
  touch /var/lib/nfs/{etab,rmtab}
  mountpoint -q /proc/fs/nfsd || mount -t nfsd none /proc/fs/nfsd
  chmod 1777 /export
  mount -t tmpfs -o mode=755 none /run/v4root  # an overlay cannot be the root of NFS 4
  mkdir /run/v4root/export
  mount --bind /export /run/v4root/export
  rpcbind -h 10.9.0.1
  export_with no_subtree_check
  rpc.mountd
  server_start
}

# export_with OPTIONS: adds them to rw,sync,root_squash. Clients may have to mount again.
export_with() {
  local options=rw,sync,root_squash,$1
  printf '%s 10.9.0.0/24(%s)\n' /run/v4root ro,fsid=0,no_subtree_check \
    /export "$options" /run/v4root/export "$options" >/etc/exports
  exportfs -r
}

server_start() {
  rpc.nfsd -H 10.9.0.1 --grace-time 10 8 2>/dev/null
  echo Y >/proc/fs/nfsd/v4_end_grace
}
server_stop() { rpc.nfsd 0; }

# served: the bytes that the server has read for its clients.
served() { [[ $(</proc/net/rpc/nfsd) =~ $'\n'io\ ([0-9]+) ]] && echo "${BASH_REMATCH[1]}"; }

# --- the nodes -----------------------------------------------------------------------------------

# node NAME: a new node, with the export at /nfs (NFS 4.2) and at /nfs3 (NFS 3).
node() {
  mkdir -p "/local/$1/cache"
  mkdir -m 1777 "/local/$1/tmp"
  cat /proc/sys/kernel/random/uuid >"/local/$1/boot_id"
  unshare --net --uts --mount sleep infinity &>/dev/null &
  echo $! >"/local/$1/pid"
  wait_for 30 grep -q sleep "/proc/$!/comm"
  ip link add "v$1" master br0 up type veth peer name eth0 netns $!
  on "$1" sh -ec "hostname $1
    ip link set lo up; ip address add 10.9.0.1${1#n}/24 dev eth0; ip link set eth0 up
    mount -t tmpfs -o mode=755 none /run
    mount --bind /local/$1/boot_id /proc/sys/kernel/random/boot_id
    mount --bind /local/$1/cache /var/cache/swarmcache"
  local path
  for path in "${reachable[@]}"; do  # the checkout may be below /var/tmp
    [[ $path != /var/tmp/* ]] || on "$1" mount --mkdir --bind "$path" "/local/$1${path#/var}"
  done
  on "$1" mount --rbind "/local/$1/tmp" /var/tmp
  mount_export "$1"
}

# mount_export NODE [SOURCE]: replaces both mounts with new ones, whose caches are empty.
mount_export() {
  on "$1" sh -ec "umount --lazy /nfs /nfs3 2>/dev/null || true
    mount -t nfs -o vers=4.2,nolock ${2:-nfs01:/export} /nfs
    mount -t nfs -o vers=3,nolock ${2:-nfs01:/export} /nfs3"
}

# rpcs NODE MOUNT_POINT: the calls that the node has made there, as "NAME COUNT" lines.
rpcs() {
  on "$1" awk -v point="$2" '/^device/ {ours = $5 == point}
    ours && $1 ~ /^[A-Z_]+:$/ && $2 {print substr($1, 1, length($1) - 1), $2}' /proc/self/mountstats
}

# cut_off NODE: the node's packets to the NFS port are lost. Others pass.
cut_off() {
  on "$1" tc -batch - <<<'qdisc add dev eth0 root handle 1: prio bands 4
    qdisc add dev eth0 parent 1:4 netem loss 100%
    filter add dev eth0 parent 1: protocol ip u32 match ip dport 2049 0xffff flowid 1:4'
}
# throttle NODE RATE: limits all that the node receives, to 4mbit for example.
throttle() { tc qdisc replace dev "v$1" root tbf rate "$2" burst 32k latency 500ms; }
# reconnect NODE: undoes both.
reconnect() {
  on "$1" tc qdisc del dev eth0 root 2>/dev/null || true
  tc qdisc del dev "v$1" root 2>/dev/null || true
}

# --- swarmcache, as root, with the logs in /local ------------------------------------------------

# tracker [TOML]: writes the settings of all hosts, with this addition, and starts the tracker.
tracker() {
  mkdir -p /etc/swarmcache
  (umask 077; head -c 32 /dev/urandom | base64 >/etc/swarmcache/secret)
  printf '%s\n' '[cluster]' 'tracker = "head:7380"' 'secret_file = "/etc/swarmcache/secret"' \
    '[tracker]' 'listen = "10.9.0.1:7380"' "${1:-}" >/etc/swarmcache/config.toml
  swarmcache tracker &>/local/tracker.log &
}

# daemon NODE...: starts their daemons. The process id is in /local/NODE/daemon.pid.
daemon() {
  local name
  for name; do
    : >"/local/$name/log"
    nsenter -t "$(<"/local/$name/pid")" -n -u -m swarmcache daemon --listen "$name:7381" \
      &>>"/local/$name/log" &
    echo $! >"/local/$name/daemon.pid"
  done
  for name; do
    until [[ $(<"/local/$name/log") == *'connected to the tracker'* ]]; do
      kill -0 "$(<"/local/$name/daemon.pid")" || { cat "/local/$name/log" >&2; return 1; }
      pause 0.2
    done
  done
}
