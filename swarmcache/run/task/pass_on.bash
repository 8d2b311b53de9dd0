# Sourced first by the scripts that start another program than swarmcache's Python. Like program.py,
# it takes the caller's variables from /proc/self/environ. swarmcache_exec then restores those that
# bash has changed at its start. Only these, the shell's own, appear in the arguments of env.
swarmcache_find_changed() {
    local LC_ALL=C swarmcache_entry swarmcache_name
    swarmcache_changed=()
    while IFS= read -r -d '' swarmcache_entry; do
        swarmcache_name=${swarmcache_entry%%=*}
        case $swarmcache_name in
            '' | [0-9]* | *[!A-Za-z0-9_]*) ;; # bash does not touch what it cannot name
            _ | SHLVL | LC_ALL) ;;            # each shell sets the first two, and we the third
            *) [[ $swarmcache_name=${!swarmcache_name} == "$swarmcache_entry" ]] ||
                swarmcache_changed+=("$swarmcache_entry") ;;
        esac
    done </proc/self/environ
}

swarmcache_exec() {
    # env would take a path with "=" for a variable.
    if [[ ${swarmcache_changed-} && $1 != *=* ]]; then
        exec /usr/bin/env "${swarmcache_changed[@]}" "$@"
    fi
    exec "$@"
}

[[ -r /proc/self/environ ]] && swarmcache_find_changed
