# Sourced by the wrappers that take back binds of ../coordinator/containers.py. Sets the array
# swarmcache_binds to all of them, each as SOURCE:DESTINATION. They contain no white space.
set -o noglob
swarmcache_binds=(${_SWARMCACHE_BINDS//,/ })
set +o noglob

swarmcache_remove_bind() {
    swarmcache_remove_item APPTAINER_MOUNT $'\n' "type=bind,src=${1%:*},dst=${1#*:}"
    swarmcache_remove_item SINGULARITY_BIND , "$1"
}

swarmcache_remove_item() {
    local variable=$1 separator=$2 item=$3
    local list=$separator${!variable-}$separator
    list=${list/"$separator$item$separator"/$separator}
    list=${list#"$separator"}
    list=${list%"$separator"}
    if [[ $list ]]; then
        export "$variable=$list"
    else
        unset "$variable"
    fi
}
