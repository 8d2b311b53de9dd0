# The wrapper of sbatch, qsub and bsub. The new job outlives this job's copies and swarm, so it gets
# the variables of the caller of "run". ../logic/changed_variables.py describes their record.
. "${0%/*}/../pass_on.bash"
. "${0%/*}/../real_program.bash"
. "${0%/*}/../binds.bash"

# Restores the variable with the name $1, unless the job has changed it since.
swarmcache_restore() {
    local swarmcache_set=_SWARMCACHE_SET_$1 swarmcache_was=_SWARMCACHE_WAS_$1
    [[ ${!1+=}${!1-} == "${!swarmcache_set}" ]] || return 0

    if [[ ${!swarmcache_was-} ]]; then
        export "$1${!swarmcache_was}"
    else
        unset "$1"
    fi
}

# The new job starts in this directory, so it gets the real path, which outlasts this job's links.
if [[ ${_SWARMCACHE_DATA-} && $PWD == "$_SWARMCACHE_DATA"/* ]]; then
    cd -P "$PWD" && cd "$PWD" # the first only resolves the name
fi

for swarmcache_name in "${!_SWARMCACHE_SET_@}"; do
    swarmcache_restore "${swarmcache_name#_SWARMCACHE_SET_}"
done
unset "${!_SWARMCACHE_SET_@}" "${!_SWARMCACHE_WAS_@}"

# The job may have extended a list of binds, and a container does not start if a source is missing.
for swarmcache_bind in "${swarmcache_binds[@]}"; do
    swarmcache_remove_bind "$swarmcache_bind"
done

# enter.py sets these after the record is made.
unset ${_SWARMCACHE_INSIDE_ONLY-} _SWARMCACHE_INSIDE_ONLY _SWARMCACHE_MOUNTS
swarmcache_exec "$swarmcache_real" "$@"
