# Sourced by the wrappers, which run puts first in a job's PATH. Sets swarmcache_real to the
# program of the same name that follows.
swarmcache_path=:$PATH:
swarmcache_path=${swarmcache_path##*:"${0%/*}":}
swarmcache_real=$(PATH=${swarmcache_path%:} type -P "${0##*/}")
if [[ ! $swarmcache_real || $swarmcache_real -ef $0 ]]; then
    echo "swarmcache: cannot run ${0##*/}: it is not in PATH after ${0%/*}" >&2
    exit 127
fi
