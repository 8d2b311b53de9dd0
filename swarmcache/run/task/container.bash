# The wrapper of apptainer and singularity. With --writable they create no mount points in an image
# that is a directory, and fail for want of one. So the binds of "run" that lack one are left out.
. "${0%/*}/../pass_on.bash"
. "${0%/*}/../real_program.bash"
. "${0%/*}/../binds.bash"

swarmcache_keep_possible_binds() {
    local image=$1 bind destination
    for bind in "${swarmcache_binds[@]}"; do
        destination=${bind#*:}
        case $destination in
            /tmp/* | /var/tmp/*) ;; # these directories do not come from the image
            *) [[ -d $image$destination ]] || swarmcache_remove_bind "$bind" ;;
        esac
    done
}

# Apptainer has the binds in APPTAINER_MOUNT. In APPTAINER_BIND they would hide SINGULARITY_BIND.
if [[ $swarmcache_real -ef ${swarmcache_real%/*}/apptainer ]]; then
    for swarmcache_bind in "${swarmcache_binds[@]}"; do
        if [[ ${APPTAINER_MOUNT-} == *"dst=${swarmcache_bind#*:}"* ]]; then
            swarmcache_remove_item APPTAINER_BIND , "$swarmcache_bind"
            swarmcache_remove_item SINGULARITY_BIND , "$swarmcache_bind"
        fi
    done
fi

swarmcache_writable=
for swarmcache_word; do
    if [[ $swarmcache_word =~ ^(--writable|-[cCefipu]*w[cCefipu]*)$ ]]; then
        swarmcache_writable=yes
    elif [[ $swarmcache_writable && -d $swarmcache_word/etc && -d $swarmcache_word/proc ]]; then
        swarmcache_keep_possible_binds "$swarmcache_word"
        break
    fi
done
swarmcache_exec "$swarmcache_real" "$@"
